"""Classification of object store errors as retryable or permanent, from texts in the library's format."""

import pytest
from obstore.exceptions import GenericError

from paceline.base.storage import object_store, store_errors
from paceline_core.errors import StoreRefused

TOKEN = "Error performing GET http://metadata.test/computeMetadata/v1/instance/service-accounts/default/token"
STATUS = "Server returned non-2xx status code:"


@pytest.mark.parametrize(
    ("text", "is_final", "words"),
    [
        (f"{TOKEN} - {STATUS} 503 Service Unavailable", False, "the metadata server returned 503"),
        (f"{TOKEN} - {STATUS} 429 Too Many Requests", False, "the metadata server returned 429"),
        (
            f"{TOKEN} - HttpError {{ kind: Timeout }}",
            False,
            "the metadata server timed out (if there is none, set AWS_",
        ),
        (f"{TOKEN} - {STATUS} 404 Not Found", True, "there are no credentials"),
        (f"{STATUS} 400 Bad Request: <Code>RequestTimeout</Code>", False, "returned 400 RequestTimeout"),
        (f"{STATUS} 400 Bad Request: <Code>Throttling</Code>", False, "returned 400 Throttling"),
        (f"{STATUS} 400 Bad Request: <Code>InvalidBucketName</Code>", True, "check the bucket's name"),
        (
            "Received redirect without LOCATION, this normally indicates an incorrectly configured region",
            True,
            "set AWS_REGION",
        ),
        (
            "DeleteObjects request failed for key a/b: Access Denied (code: AccessDenied)",
            True,
            "access denied (AccessDenied)",
        ),
        ("DeleteObjects request failed for key a/b: Try again (code: InternalError)", False, "Try again"),
    ],
)
def test_store_error_is_classified_as_final_or_retryable(text: str, is_final: bool, words: str) -> None:
    refusal = store_errors.refused(GenericError(text), "s3")
    assert (refusal is not None) is is_final
    assert words in (refusal or store_errors.failed(GenericError(text), "s3"))


def test_client_options_come_from_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {
        "ENDPOINT_URL_S3": "http://store.test",
        "PROXY_URL": "http://proxy.test",
        "ACCESS_KEY_ID": "a",
        "SECRET_ACCESS_KEY": "b",
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    options = object_store._opened("s3://with-options").client_options  # Opening sends no request.
    assert (options["allow_http"], options["proxy_url"]) == ("true", "http://proxy.test")
    monkeypatch.setenv("AWS_CONNECT_TIMEOUT", "soon")
    with pytest.raises(StoreRefused, match="soon"):
        object_store._opened("s3://with-a-bad-option")
