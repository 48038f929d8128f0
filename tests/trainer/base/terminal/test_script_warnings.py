"""The warnings that a run's final summary repeats."""

import pytest

from paceline.base.terminal import script_warnings
from paceline.base.terminal.script_warnings import KEPT, ScriptWarnings

NEW_OPTIMIZER = """
import torch, paceline
model = torch.nn.Linear(4, 1)
paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
model(torch.ones(4)).sum().backward()
torch.optim.SGD(model.parameters(), lr=0.01).step()
"""


def test_each_warning_is_kept_once_whatever_the_log_format(caplog):
    script_warnings.warn("%d%% of the data is lost", 50)
    warnings = ScriptWarnings()
    for line in ("a warning: of the script", caplog.messages[0], f"WARNING:paceline:{caplog.messages[0]}"):
        warnings.add_line(line)
    assert warnings.messages() == ["50% of the data is lost"]


def test_number_of_warnings_is_bounded():
    warnings = ScriptWarnings()
    for number in range(100):
        warnings.add_line(f"{script_warnings.PREFIX}{number}")
    assert warnings.messages() == [*map(str, range(KEPT)), "there are more warnings in the logs"]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
@pytest.mark.sweep_except("Synchronous")
def test_summary_warns_about_a_run_without_updates(run, strategy):
    outcome = run(NEW_OPTIMIZER, strategy=strategy)
    assert outcome.code == 0, outcome.output
    assert "warning: the training applied no update" in outcome.output.partition("Succeeded in")[2]
