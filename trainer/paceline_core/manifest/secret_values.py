"""Recognize likely secrets in variables, arguments and other text, and remove them from a manifest.

A secret is recognized by the name that it is given to, such as `--api-key`, or by its own form, such as a password in a
URL. A secret with neither sign is not found.
"""

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Any

HIDDEN = "(not shown)"
PLACEHOLDER = re.compile(r"\$\((REDACTED_[0-9]{1,9})\)")  # Kubernetes expands it if a variable has that name.
FREE_MAPS = ("annotations", "volumeAttributes", "options")  # Their keys are the user's own.
_SECRET_NAME = re.compile(
    r"secret|token|passw|passphrase|pwd|credential|keys?($|_)|private|auth|bearer|jwt|cert|dsn|cookie|session|salt|"
    r"signature|webhook|conn(ection)?_?str|pass($|_)|_pat$|^sig$"
)
# These words of machine learning only look like the ones above.
_ORDINARY_WORDS = re.compile(
    r"(?<![a-z0-9])(tokeniz|(max|min|new|num|n|special|total)_tokens|(eos|bos|pad|unk|sep|cls|mask|per|next|stop)_token|"
    r"token_(type|len|count|budget|drop)|author(?!iz)|bypass|uncertain|"
    r"(input|output|label|prompt|text|dataset|column|metric|chosen|rejected|answer|response)_key)"
)
_PASSWORD_NAME = re.compile(r"passw|passphrase|pwd|secret")
SETTING = re.compile(
    r"(?i:true|false|yes|no|none|null|auto)|[+-]?([0-9]{1,5}|[0-9]*\.[0-9]{1,20})([eE][+-]?[0-9]{1,3})?"
)
_PATH = re.compile(r"(/|\./|~/)([a-z0-9_./-]+|[\w./-]+\.[a-z]{2,5})")
# A shell also expands $NAME, which is taken for a reference only in capitals, because a password may begin with $.
_REFERENCE = re.compile(r"\$([A-Z][A-Z_]*[0-9]?|\{\w+\}|\([\w.-]+\))")
# The first group of each is the secret.
_FORMS = tuple(
    re.compile(pattern)
    for pattern in (
        r"://[^/\s:@]{0,200}:(?![0-9]{1,5}/)(\S{1,500})@",
        r"https?://([^/\s:@]{16,500})@",
        r"(-----BEGIN(?s:.*?)(?:-----END [A-Z ]{1,50}-----|\Z))",
        r"\b((?:gh[pousr]_|hf_)[A-Za-z0-9]{16,}|(?:github_pat_|xox[abp]-|AKIA|AIza|glpat-|eyJ)[\w.-]{10,}|sk-[\w-]{20,})",
        r"\b(?:Bearer|Basic|login(?: --relogin)?) ([A-Za-z0-9][\w.~+/=-]{15,})",
        r"(?<!\S)(?:-u|--user)[ =]['\"]?[^\s:]{1,200}:([^\s'\"]+)",
        r"hooks\.slack\.com/services/([\w/]+)",
    )
)
# Command lines in which only a word's position shows that it is a secret. The first group of each is that word.
_WORD = r"""(?:"[^"]{0,500}"|'[^']{0,500}'|[^\s"';&|]{1,500}+)"""
_GAP = r"(?:[^\S\n]|\\\n){1,100}+"
_OPTIONS = rf"(?:{_GAP}{_WORD}){{0,20}}?"
_COMMANDS = tuple(
    re.compile(pattern.replace(" ", _GAP))
    for pattern in (
        rf"\baws{_OPTIONS} configure{_OPTIONS} (?:[\w.-]{{1,100}}\.)?aws_(?:secret_access_key|session_token) ({_WORD})",
        rf"\b(?:az|docker|podman){_OPTIONS} login{_OPTIONS} -p(?: |=)({_WORD})",
        rf"\bmc{_OPTIONS} (?:alias set|config host add){_OPTIONS} (?=[\"']?(?:http|\$)){_WORD} {_WORD} ({_WORD})",
    )
)
# A name that is followed by its value, as in `NAME=`, `name = `, `"name": `, `Name: ` or `--name `.
_ASSIGNED = re.compile(
    r"(?<![\w.-])(?:([\w.-]{1,100})"
    r"""(?:=|[ \t]+=[ \t]+|\\?["'] ?[:=][ \t]*|:[ \t]+(?:Bearer |Basic )?)"""
    r"|(--[\w.-]{1,100})(?:[ \t]|\\\n)++(?!-))"
)
_VALUE = re.compile(r"""\\?"([^"]*?)\\?"|'([^']*)'|([^\s"'&;]+)""")
_OPTION = re.compile(r"(--?[\w.-]+)(?:=(.*))?", re.DOTALL)
_ONE_ASSIGNMENT = re.compile(r"([+~]{0,2}[\w.-]+)=(\S*)")  # As Hydra takes them.


def looks_secret(name: str, value: str) -> bool:
    """Return True if a variable's or an option's value is probably a secret, or contains one."""
    return _is_named_secret(name, value) or any(_spans(value))


def has_secret_name(name: str) -> bool:
    """Return True if a name has any word that suggests a secret. Use it where hiding too much does no harm."""
    return bool(_SECRET_NAME.search(name.lower().lstrip("-").replace("-", "_")))


def has_secret_form(text: str) -> bool:
    """Return True if a text contains a well-known kind of token, a private key or a URL with a password."""
    return any(form.search(text) for form in _FORMS)


def hidden_in(text: str, replacement: Callable[[str], str] = lambda _: HIDDEN) -> str:
    """Return a text in which each likely secret is replaced."""
    parts = []
    position = 0
    for start, end in sorted(_spans(text), key=lambda span: (span[0], -span[1])):
        if start >= position:
            parts += [text[position:start], replacement(text[start:end])]
        position = max(position, end)
    return "".join([*parts, text[position:]])


def removed_from(manifest: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a manifest without likely secrets.

    Such a variable's value becomes HIDDEN. Any other secret becomes a placeholder such as `$(REDACTED_1)`.
    """
    cleaned: dict[str, Any] = _Redaction(set(PLACEHOLDER.findall(str(manifest)))).of(manifest)
    return cleaned


class _Redaction:
    """The redaction of one manifest, which already has the placeholders `taken`."""

    def __init__(self, taken: set[str]) -> None:
        self._taken = taken
        self._placeholders: dict[str, str] = {}

    def of(self, value: Any, field: str = "") -> Any:
        if isinstance(value, str):
            return value if field in ("name", "image") else hidden_in(value, self._placeholder)
        if isinstance(value, list):
            return [self.of(item, field) for item in value]
        if not isinstance(value, dict):
            return value
        if field in FREE_MAPS:
            return {key: self._named(key.rpartition("/")[2], str(each)) for key, each in value.items()}
        if isinstance(value.get("value"), str) and isinstance(value.get("name"), str):
            if field != "env":
                return value | {"value": self._named(value["name"], value["value"])}
            return value | {"value": HIDDEN} if looks_secret(value["name"], value["value"]) else dict(value)
        cleaned = {key: self.of(each, key) for key, each in value.items() if key not in ("command", "args")}
        command = value.get("command") or []
        words = self._words([*command, *(value.get("args") or ())])
        cleaned |= {"command": words[: len(command)], "args": words[len(command) :]}
        return {key: cleaned[key] for key in value}

    def _words(self, words: Sequence[str]) -> list[str]:
        cleaned = []
        line = " ".join(map(shlex.quote, words))
        positional = {match[1].strip("'") for command in _COMMANDS for match in command.finditer(line)}
        for before, word in zip(("", *words), words, strict=False):
            option = _OPTION.fullmatch(word) or _ONE_ASSIGNMENT.fullmatch(word)
            if word in positional:
                cleaned.append(self._named("password", word))
            elif before in ("-u", "--user") and ":" in word:
                user, _, password = word.partition(":")
                cleaned.append(f"{user}:{self._named('password', password)}")
            elif (
                option
                and option[2] is not None
                and not (before.startswith("-") and "=" not in before and has_secret_name(before))
            ):
                cleaned.append(f"{option[1]}={self._named(option[1], option[2])}")
            elif not word.startswith("-") and before.startswith("-") and "=" not in before:
                cleaned.append(self._named(before, word))
            else:
                cleaned.append(self._named("token" if before == "login" and not option else "", word))
        return cleaned

    def _named(self, name: str, value: str) -> str:
        return self._placeholder(value) if _is_named_secret(name, value) else hidden_in(value, self._placeholder)

    def _placeholder(self, secret: str) -> str:
        number = len(self._placeholders)
        while secret not in self._placeholders:
            number += 1
            if (name := f"REDACTED_{number}") not in self._taken:
                self._taken.add(name)
                self._placeholders[secret] = f"$({name})"
        return self._placeholders[secret]


def _is_named_secret(name: str, value: str) -> bool:
    name = _ORDINARY_WORDS.sub("", name.lower().lstrip("-").replace("-", "_"))
    if not value or not _SECRET_NAME.search(name) or _REFERENCE.fullmatch(value):
        return False
    if _PASSWORD_NAME.search(name) and not name.endswith(("file", "path", "dir")):
        return True
    return not (SETTING.fullmatch(value) or _PATH.fullmatch(value))


def _spans(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each likely secret in a text. They may overlap."""
    for form in _FORMS:
        yield from (match.span(1) for match in form.finditer(text) if not _REFERENCE.fullmatch(match[1]))
    for command in _COMMANDS:
        for match in command.finditer(text):
            quotes = match[1][0] in "\"'"
            start, end = match.start(1) + quotes, match.end(1) - quotes
            if start < end and not (_REFERENCE.fullmatch(text, start, end) or text.startswith(HIDDEN, start)):
                yield start, end
    for assigned in _ASSIGNED.finditer(text):
        name = assigned[1] or assigned[2]
        value = _VALUE.match(text, assigned.end()) if has_secret_name(name) else None
        if text.startswith(HIDDEN, assigned.end()):
            continue
        if value and value.lastindex and _is_named_secret(name, value[value.lastindex]):
            yield value.span(value.lastindex)
