"""Handle a framework's state that a resume or a replacement would not get back."""

from collections.abc import Sequence

from paceline.base.terminal import script_warnings
from paceline.integrations import environment
from paceline.training.recovery.check_files import UNCALLED_HOOKS
from paceline.training.recovery.resume import ResumePhase

FRAMEWORKS = ("transformers", "lightning", "pytorch_lightning", "paceline")

_warn_once = script_warnings.WarnOnce()


def is_custom(owner: object, method: str) -> bool:
    """Return True if the object's `method` is defined by the script or a library, and not by the framework."""
    found = getattr(owner, method, None)
    return found is not None and str(getattr(found, "__module__", "")).partition(".")[0] not in FRAMEWORKS


def warn_of_uncalled(hooks: Sequence[str]) -> None:
    """Warn that Paceline's checkpoints do not call these checkpoint hooks of the framework."""
    launch = environment.training().launch
    if hooks and launch.ordinal == 0 and (launch.spec.checkpoint is not None or launch.resume is not None):
        _warn_once(
            f"{UNCALLED_HOOKS}: {', '.join(hooks)}. If they keep more than the model and its optimizer, such as a "
            "weight average, pass that to paceline.state()"
        )


def warn_of_early_stop() -> None:
    """Warn, on worker 0, that a resumed run makes no step because the saved run had stopped early."""
    if environment.training().launch.ordinal == 0:
        _warn_once("the saved run had stopped early, so this one makes no step; to train on, start from its weights")


def avoid_replay(what: str) -> None:
    """Make the loss of a worker restart all workers, because a replay could change `what`.

    Without checkpoints, only warn.
    """
    training = environment.training()
    spec = training.launch.spec
    warn_if_replaying(what)
    if spec.checkpoint is not None and spec.knobs.replacement_resumes_step:
        training.restart_all_on_loss(f"a replay with newer weights could change {what}")


def warn_if_replaying(what: str) -> None:
    """Warn if this replacement is adding to `what` in a step that it replays."""
    if environment.training().resume.phase is ResumePhase.REPLAYING:
        _warn_once(f"a replacement replayed steps with newer weights, which may have changed {what}")
