"""An operator that starts before its CRD is installed waits for it and then works."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.controllers import template
from tests.control_plane import control_plane
from tests.control_plane.admin import TRAININGS
from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.life import until
from tests.control_plane.operator_process import OperatorProcess

NAME = "distributedtrainings.paceline.dev"
RESYNC_SECONDS = 600.0  # Longer than the test waits, so that only a watch can report the training.


@pytest.mark.slow
@pytest.mark.skipif(control_plane.missing() is not None, reason="no control plane can be started here")
def test_operator_started_before_the_crd_sees_new_trainings(tmp_path: Path) -> None:
    async def main(plane: ControlPlane) -> None:
        async with plane.admin() as admin:
            operator = OperatorProcess(tmp_path / "operator", tmp_path / "log", RESYNC_SECONDS=str(RESYNC_SECONDS))
            operator.start()
            try:
                await until(
                    lambda: _has(tmp_path / "log", f"{NAME} is not installed"), "the operator to say what is missing"
                )
                await asyncio.to_thread(plane.install_crd)
                spec = {"topology": "AllReduce", "workers": {"replicas": 1, "template": template()}}
                training = {"apiVersion": "paceline.dev/v1alpha1", "kind": "DistributedTraining", "spec": spec}
                await admin.create(TRAININGS.format("default"), training | {"metadata": {"name": "late"}})

                async def there() -> bool:
                    return await admin.get("/api/v1/namespaces/default/pods/late-worker-0") is not None

                await until(there, "its pods")
            finally:
                operator.end()

    with ControlPlane(tmp_path / "plane", installs_crd=False) as plane:
        plane.write_kubeconfig(tmp_path / "operator")
        asyncio.run(main(plane))


async def _has(file: Path, text: str) -> bool:
    return file.exists() and text in file.read_text()
