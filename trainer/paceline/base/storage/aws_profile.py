"""Take the credentials, the region, the endpoint and its CA for S3 from an AWS profile, which obstore does not read.

botocore resolves the profile as the `aws` command does: with keys, an SSO login, a role or a `credential_process`.
"""

import os
from datetime import UTC, datetime, timedelta
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from paceline_core.errors import StoreRefused

# obstore finds these credentials itself, and they take precedence over a profile.
OWN_SOURCES = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_SKIP_SIGNATURE")
FILES = {"AWS_CONFIG_FILE": "~/.aws/config", "AWS_SHARED_CREDENTIALS_FILE": "~/.aws/credentials"}
METADATA_PROVIDERS = ("container-role", "iam-role")  # These are left to obstore too.
# obstore asks again when five minutes of this are left, and botocore renews what has less than ten.
VALID_SECONDS = 9 * 60


def options(bucket: str) -> dict[str, Any]:
    """Return the arguments for obstore's `from_url` and any CA file, if a profile applies. Raises StoreRefused."""
    environment = os.environ
    has_files = any(os.path.isfile(os.path.expanduser(environment.get(name, path))) for name, path in FILES.items())
    # A pod's image may hold a stale profile, which must not replace the pod's own role.
    is_wanted = environment.get("AWS_PROFILE") or (has_files and "KUBERNETES_SERVICE_HOST" not in environment)
    if not is_wanted or any(environment.get(name) for name in OWN_SOURCES) or find_spec("botocore") is None:
        return {}
    from botocore.exceptions import BotoCoreError, ClientError
    from botocore.session import Session

    session = Session()
    profile = environment.get("AWS_PROFILE", "default")
    try:
        for name in METADATA_PROVIDERS:
            session.get_component("credential_provider").remove(name)
        if (credentials := session.get_credentials()) is None:
            return {}
        credentials.get_frozen_credentials()  # An expired login is reported here, and not as a failed request.
        settings = session.get_scoped_config()
    except (BotoCoreError, ClientError, OSError) as error:
        fix = "log in again, as with `aws sso login`, or choose another profile with AWS_PROFILE"
        raise StoreRefused(f"{bucket}: the AWS profile {profile} has no usable credentials ({error}): {fix}") from None

    def provide() -> dict[str, Any]:
        frozen = credentials.get_frozen_credentials()
        expiry = datetime.now(UTC) + timedelta(seconds=VALID_SECONDS)
        return {
            "access_key_id": frozen.access_key,
            "secret_access_key": frozen.secret_key,
            "token": frozen.token,
            "expires_at": expiry,
        }

    found: dict[str, Any] = {"credential_provider": provide}
    if "region" in settings and not (environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION")):
        found["region"] = settings["region"]
    if bundle := session.get_config_variable("ca_bundle"):
        found["ca_file"] = Path(bundle).expanduser()
    services = session.full_config.get("services", {}).get(settings.get("services"), {})
    if "services" in settings and not services:
        raise StoreRefused(f"{bucket}: the AWS profile {profile} needs the section [services {settings['services']}]")
    endpoint = services.get("s3", {}).get("endpoint_url") or settings.get("endpoint_url")
    if endpoint and not any(name.startswith("AWS_ENDPOINT") for name in environment):
        is_virtual = settings.get("s3", {}).get("addressing_style") == "virtual"
        found["virtual_hosted_style_request"] = is_virtual  # obstore then expects the bucket in the endpoint.
        found["endpoint"] = endpoint.replace("://", f"://{bucket.removeprefix('s3://')}.") if is_virtual else endpoint
    return found
