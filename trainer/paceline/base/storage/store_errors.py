"""Explain object store errors. The library's messages are long, and its exception types do not suggest a fix."""

import re

# The library requests these metadata paths when the environment has no credentials.
LOOKED_FOR_CREDENTIALS = ("latest/api/token", "security-credentials", "computeMetadata", "metadata/identity")
STATUS = re.compile(r"status code: (\d{3})")
CODE = re.compile(r"<Code>([\w.]{1,100})</Code>|DeleteObjects request failed for key .* \(code: (\w{1,100})\)")
SYSTEM = re.compile(r'message: "([^"]{1,200})"')
# The codes of a 404 for a missing object, as opposed to a missing bucket.
NO_OBJECT = (None, "NoSuchKey", "BlobNotFound")
EXPIRED = ("ExpiredToken", "ExpiredTokenException", "TokenRefreshRequired")
RETRIED = (408, 429)  # The client errors that are worth retrying.
# S3 and STS send these transient errors with the status 400.
TRANSIENT = ("RequestTimeout", "Throttling", "ThrottlingException", "RequestLimitExceeded", "IDPCommunicationError")
NO_REGION = "redirect without LOCATION"
NO_CREDENTIALS = "set {}, or give the pod a service account that has them"
ENVIRONMENT = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}


def refused(error: Exception, scheme: str) -> str | None:
    """Return the cause of a permanent error and its fix, or None if a retry may succeed."""
    text = str(error)
    status = _status(text)
    code = _code(text)
    if code in TRANSIENT or (status is not None and (status >= 500 or status in RETRIED)):
        return None
    if _is_from_metadata(text):
        # A metadata server may not answer in a pod's first seconds, or when it is busy.
        return (
            None if has_timed_out(text) else f"there are no credentials: {NO_CREDENTIALS.format(ENVIRONMENT[scheme])}"
        )
    if NO_REGION in text:
        return "the bucket is in another region: set AWS_REGION to its region"
    if code in EXPIRED:
        return (
            f"the session token has expired ({code}): resume with the self-renewing credentials of a role or a "
            "service account instead of an exported token"
        )
    if code in ("NoSuchBucket", "ContainerNotFound"):
        return "there is no such bucket: create it, or name another in spec.checkpoint.to"
    if status in (401, 403) or code == "AccessDenied":
        return (
            f"access denied ({_describe(status, code)}): allow the environment's credentials ({ENVIRONMENT[scheme]}, "
            "or the service account) to list, read, write and delete objects there"
        )
    if "InvalidCertificate" in text:
        return "its certificate is not trusted: set SSL_CERT_FILE to a file with its CA certificate"
    missing = isinstance(error, FileNotFoundError) and code in NO_OBJECT
    if status is not None and 300 <= status < 500 and not missing:
        return (
            f"request rejected ({_describe(status, code)}): check the bucket's name, its region (AWS_REGION) and the "
            "endpoint"
        )
    return None


def failed(error: Exception, scheme: str) -> str:
    """Describe a transient error, as a phrase that follows "the store"."""
    text = str(error)
    status = _status(text)
    code = _code(text)
    system = SYSTEM.search(text)
    if _is_from_metadata(text):
        answer = "timed out" if status is None else f"returned {status}"
        fix = NO_CREDENTIALS.format(ENVIRONMENT[scheme])
        return f"needs credentials, and the metadata server {answer} (if there is none, {fix})"
    if status is not None:
        return f"returned {_describe(status, code)}"
    if has_timed_out(text):
        return "timed out"
    return f"cannot be reached ({system[1]})" if system else f"failed: {text.splitlines()[0][:300]}"


def is_past_the_end(error: Exception) -> bool:
    """Return True if a requested range starts after the object's end."""
    return _status(str(error)) == 416


def _is_from_metadata(text: str) -> bool:
    return any(path in text for path in LOOKED_FOR_CREDENTIALS)


def has_timed_out(text: str) -> bool:
    """Return True if this is the message of a request that timed out."""
    return "TimedOut" in text or "kind: Timeout" in text


def _describe(status: int | None, code: str | None) -> str:
    return " ".join(str(part) for part in (status, code) if part)


def _status(text: str) -> int | None:
    match = STATUS.search(text)
    return int(match[1]) if match else None


def _code(text: str) -> str | None:
    match = CODE.search(text)
    return match[1] or match[2] if match else None
