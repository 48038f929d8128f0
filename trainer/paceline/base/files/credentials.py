"""The names of files that hold credentials, which are neither sent as code nor saved as results."""

from pathspec import GitIgnoreSpec

VARIABLE_FILES = (".env", ".env.*", "*.env", ".envrc")
CREDENTIALS = GitIgnoreSpec.from_lines(
    [
        *VARIABLE_FILES,
        *(".netrc", "_netrc", ".git-credentials", ".pypirc", "kubeconfig", "*.kubeconfig"),
        *(".aws/", ".azure/", ".gnupg/", ".kube/", ".ssh/", "id_dsa", "id_ecdsa", "id_ed25519", "id_rsa"),
        *("**/.config/gcloud/", "**/.docker/config.json", "**/huggingface/token", "**/huggingface/stored_tokens"),
    ]
)
