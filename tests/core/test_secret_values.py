"""Likely secrets are removed from a manifest, and ordinary settings stay."""

import pytest

from paceline_core.manifest import secret_values
from paceline_core.manifest.secret_values import HIDDEN

S = "planted0Secret9Value7x"
R = "$(REDACTED_1)"
WORDS = [
    (["--api-key", S], ["--api-key", R]),
    ([f"--hub_token={S} and more"], [f"--hub_token={R}"]),
    (["--password", "1234"], ["--password", R]),
    ([f"logger.wandb_api_key={S}"], [f"logger.wandb_api_key={R}"]),
    (["wandb", "login", S], ["wandb", "login", R]),
    ([f"hf_{S}"], [R]),
    ([f"--data=https://me:{S}@host/data"], [f"--data=https://me:{R}@host/data"]),
    ([f"s3://KEY:{S}/more@bucket/x"], [f"s3://KEY:{R}@bucket/x"]),
    ([f"git+https://{S}@host/repository"], [f"git+https://{R}@host/repository"]),
    ([f"https://host/x?se=1&sig={S}&sp=r"], [f"https://host/x?se=1&sig={R}&sp=r"]),
    ([f"https://host/x?X-Amz-Signature={S}"], [f"https://host/x?X-Amz-Signature={R}"]),
    (["-c", f"export DB_PASSWORD='{S} x'; train --token {S}"], ["-c", f"export DB_PASSWORD='{R}'; train --token $(REDACTED_2)"]),
    (["-c", f"curl -H 'Authorization: Bearer {S}' host"], ["-c", f"curl -H 'Authorization: Bearer {R}' host"]),
    (["--config", f'{{"api_key": "{S}", "lr": 0.1}}'], ["--config", f'{{"api_key": "{R}", "lr": 0.1}}']),
    ([f"-----BEGIN PRIVATE KEY-----\n{S}\n-----END PRIVATE KEY-----"], [R]),
    (["-c", f"train \\\n  --api-key \\\n  {S} --lr 1"], ["-c", f"train \\\n  --api-key \\\n  {R} --lr 1"]),
    (["-c", f'echo "API_KEY=\\"{S}\\""'], ["-c", f'echo "API_KEY=\\"{R}\\""']),
    (["-c", f"api_key = '{S}'; x = 1"], ["-c", f"api_key = '{R}'; x = 1"]),
    (["-c", f"curl -u admin:{S} host"], ["-c", f"curl -u admin:{R} host"]),
    (["-u", f"admin:{S}"], ["-u", f"admin:{R}"]),
    ([f"db.password={S}&tail"], [f"db.password={R}"]),
    (["--api-key", f"{S}=="], ["--api-key", R]),
    (["--password", "/abc123"], ["--password", R]),
    (["--token", R, "--api-key", S], ["--token", R, "--api-key", "$(REDACTED_2)"]),
    (["-c", f"aws configure set aws_secret_access_key {S}; train"], ["-c", f"aws configure set aws_secret_access_key {R}; train"]),
    (["-c", f"aws --profile a configure set a.aws_session_token '{S}'"], ["-c", f"aws --profile a configure set a.aws_session_token '{R}'"]),
    (["-c", f"az login --service-principal -u me \\\n -p {S} --tenant t"], ["-c", f"az login --service-principal -u me \\\n -p {R} --tenant t"]),
    (["-c", f"mc alias set store https://host me {S} && train"], ["-c", f"mc alias set store https://host me {R} && train"]),
    (["-c", f'mc alias set store "$URL" me "{S}" --api s3v4'], ["-c", f'mc alias set store "$URL" me "{R}" --api s3v4']),
    (["aws", "configure", "set", "aws_secret_access_key", S], ["aws", "configure", "set", "aws_secret_access_key", R]),
    (["az", "login", "-u", "me", "-p", f"{S} x"], ["az", "login", "-u", "me", "-p", R]),
    (["mc", "alias", "set", "store", "http://host", "me", S], ["mc", "alias", "set", "store", "http://host", "me", R]),
]  # fmt: skip
ORDINARY = [
    ["-c", "aws configure set region eu-west-1; az login --identity; mkdir -p out"],
    ["-c", 'az login -p "$PASSWORD"\nmc alias set store $URL $USER $SECRET\nmc cp store/a b'],
    ["--tokenizer_name", "gpt2", "--max_new_tokens", "100000", "--eos_token", "<|im_end|>"],
    ["--input_key", "prompt", "data.prompt_key=question", "--key_dim=64", "--use_auth_token", "true"],
    ["--token", "$(HF_TOKEN)", "--ssl-key", "/etc/tls/key.pem", "--hub_private_repo", "--lr", "3e-4"],
    ["-c", "train --token $TOKEN --model hf_transformers_model --db postgres://me:$(PASSWORD)@host"],
    ["ssh://git@host/repository", "http://host:8080/model@v1", "--author", "somebody"],
]


def cleaned(container):
    return secret_values.removed_from({"containers": [container]})["containers"][0]


@pytest.mark.parametrize(("words", "expected"), WORDS)
def test_secret_in_a_command_becomes_a_placeholder(words, expected):
    assert cleaned({"command": ["run", *words]}) == {"command": ["run", *expected]}
    assert cleaned({"command": words[:1], "args": words[1:]}) == {"command": expected[:1], "args": expected[1:]}


@pytest.mark.parametrize("words", ORDINARY)
def test_ordinary_arguments_are_kept(words):
    assert cleaned({"command": words}) == {"command": words}


@pytest.mark.parametrize(
    ("name", "value", "is_hidden"),
    [
        ("WANDB_API_KEY", S, True),
        ("AWS_SECRET_ACCESS_KEY", f"/{S}/x", True),
        ("DATABASE", f"postgres://me:{S}@host", True),
        ("SCRAPER_TOKEN", S, True),
        ("CONTEXT_KEY", S, True),
        ("API_TOKENS", S, True),
        ("DB_PASSWORD", "$ecret123", True),
        ("TOKENIZERS_PARALLELISM", "false", False),
        ("GOOGLE_APPLICATION_CREDENTIALS", "/var/keys/Team.json", False),
        ("LEARNING_RATE", "0.1", False),
    ],
)
def test_variable_is_hidden_only_if_it_looks_secret(name, value, is_hidden):
    (variable,) = cleaned({"env": [{"name": name, "value": value}]})["env"]
    assert variable == {"name": name, "value": HIDDEN if is_hidden else value}
