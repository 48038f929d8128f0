"""A slowdown that strikes few steps is found with its line, although most steps are not sampled."""

import pytest

from tests.support.observed_jobs import TORCHRUN, observe, result, script

pytestmark = pytest.mark.slow
# The job behaves as it would after its first minute.
SCRIPT = """
sys.modules["paceline.diagnosis.probe.stack_sampler"].EARLY_SAMPLES = 0
dist.init_process_group("gloo")
def after_step(step):
    if step % 50 == 49 and step > 100 and dist.get_rank() == 1:
        time.sleep(0.6)
train(1000, after_step)
"""


def test_slowdown_of_one_step_in_50_is_found_with_its_line(tmp_path):
    paced = "torch.nn.modules.module.register_module_forward_hook(lambda *_: time.sleep(0.002))"
    script(tmp_path, paced + SCRIPT)
    observe(tmp_path, *TORCHRUN, "--standalone", "train.py")
    line = (tmp_path / "train.py").read_text().splitlines().index("        time.sleep(0.6)") + 1
    finding = result(tmp_path)["findings"][0]
    assert (finding["workers"], finding["location"]["line"]) == ([1], line)
