"""Let a template's `envFrom` override the variables for which the operator has defaults.

Kubernetes prefers `env` to `envFrom`, and the operator cannot read what the latter names. So a reference, which the
kubelet expands before it reaches the default, passes the user's value to the entrypoint.
"""

from collections.abc import Collection, MutableMapping

from paceline_core.lifecycle.launch import PREFIX

NAMES = ("OMP_NUM_THREADS", "PYTHONUNBUFFERED")
OWN = PREFIX + "OWN_"


def references(defaults: Collection[str]) -> dict[str, str]:
    """Return `env` entries that save the user's `envFrom` values. Put them before the operator's `defaults`."""
    return {OWN + name: f"$({name})" for name in NAMES if name in defaults}


def restore(environment: MutableMapping[str, str]) -> None:
    """Replace each default with the user's value. The kubelet leaves a reference to an unset variable as it is."""
    for name in NAMES:
        if (value := environment.pop(OWN + name, f"$({name})")) != f"$({name})":
            environment[name] = value
