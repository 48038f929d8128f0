"""Run the script of a `torchrun` or `accelerate launch` command as this worker, instead of starting more processes.

Paceline has already started one process per rank. A worker's sitecustomize therefore turns a launcher, however it was
called, into a run of this module with the arguments `LAUNCHER ARGUMENT ...`. It reads them with the launcher's own
parser, checks them against the manifest, and replaces itself with the script.
"""

import os
import sys
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module

from paceline.diagnosis.probe import failure
from paceline.launch._torch import accelerate_config
from paceline_core.errors import UsageError
from paceline_core.lifecycle import devices
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.spec import TrainingSpec

REPLICAS = "spec.workers.replicas"
PROCESSES = "spec.workers.processesPerReplica"
BY_DEVICES = ("auto", "cpu", "gpu", "xpu")  # Values of --nproc-per-node that leave the count to the machine.
ONE_PROCESS = f"{{}} describes one worker; {REPLICAS} and {PROCESSES} make this a job of {{}}"
IN_LOGS = "each worker's output is in its own log"
# The flags that have no effect, with what to do instead. Those of the rendezvous need no replacement.
IGNORED = {
    "max_restarts": "set spec.runPolicy.backoffLimit",
    "shutdown_timeout": "set spec.workers.template.spec.terminationGracePeriodSeconds",
    "numa_binding": "use the kubelet's topology manager",
    "gpu_ids": "set the GPU limit in spec.workers.template, or CUDA_VISIBLE_DEVICES for a local run",
    **dict.fromkeys(("log_dir", "redirects", "tee", "local_ranks_filter", "log_line_prefix_template"), IN_LOGS),
}
UNSUPPORTED = ("use_deepspeed", "tpu", "mpirun_hostfile")  # These flags of Accelerate start yet another launcher.
# Accelerate's values for these are meant for processes that it starts itself.
KEPT = ("MASTER_ADDR", "MASTER_PORT", "KMP_AFFINITY", "KMP_BLOCKTIME")
USE_CPU = "ACCELERATE_USE_CPU"


@dataclass(frozen=True)
class RankCommand:
    """The command that a launcher would run for each rank, and the warnings about the launcher's flags."""

    command: list[str]
    environment: Mapping[str, str]
    warnings: list[str] = field(default_factory=list)


def of_torchrun(arguments: Sequence[str], launch: ProcessSettings, is_legacy: bool = False) -> RankCommand:
    """Parse the arguments of torchrun, and return the command that it would run for this rank.

    With `is_legacy`, they are the arguments of torch.distributed.launch. Raises UsageError.
    """
    parser = import_module("torch.distributed.run").get_args_parser()
    parser.prog = "torchrun"
    parser.set_defaults(nnodes=os.environ.get("PET_NNODES"), nproc_per_node=os.environ.get("PET_NPROC_PER_NODE"))
    parser.add_argument("--use-env", "--use_env", action="store_true", default=not is_legacy)
    flags = parser.parse_args(arguments)
    warnings = _ignored("torchrun", flags, parser.parse_args(["script"]))
    if flags.nnodes not in (None, "1") or flags.nproc_per_node not in (None, "1"):
        check_counts(flags.nnodes, flags.nproc_per_node, launch.spec)
    elif flags.nnodes and launch.world_size > 1:
        warnings.append(ONE_PROCESS.format("torchrun --nnodes=1", launch.world_size))
    if ":" in (flags.nnodes or ""):
        warnings.append(f"torchrun --nnodes={flags.nnodes} is not elastic here: {REPLICAS} sets the number of nodes")
    environment = {"LOCAL_RANK": "0", **os.environ}
    if flags.nproc_per_node not in (None, "1"):  # Such a script selects its GPU by LOCAL_RANK.
        environment |= devices.torchrun_layout(os.environ, launch.spec.workers, launch.ordinal)
    if launch.spec.ring:  # Libraries recognize torchrun by this, and then start no processes of their own.
        environment["TORCHELASTIC_RUN_ID"] = launch.training_id
    local_rank = [] if flags.use_env else [f"--local-rank={environment['LOCAL_RANK']}"]
    return RankCommand([*_program(flags), *local_rank, *flags.training_script_args], environment, warnings)


def of_accelerate(arguments: Sequence[str], launch: ProcessSettings) -> RankCommand:
    """Parse the arguments of `accelerate launch`, and return the command that it would run for this rank.

    The command's environment holds Accelerate's settings. Raises UsageError.
    """
    parser = import_module("accelerate.commands.launch").launch_command_parser()
    flags = parser.parse_args(arguments)
    spec = launch.spec
    if flags.num_processes not in (None, 1, spec.world_size):
        raise UsageError(_contradiction(f"accelerate launch --num_processes={flags.num_processes}", spec))
    if flags.num_machines not in (None, 1, spec.workers.replicas, spec.world_size):
        raise UsageError(_contradiction(f"accelerate launch --num_machines={flags.num_machines}", spec))
    warnings = _ignored("accelerate launch", flags, parser.parse_args(["script"]))
    if flags.num_processes == 1 < spec.world_size:
        warnings.append(ONE_PROCESS.format("accelerate launch --num_processes=1", spec.world_size))
    is_multi_gpu = flags.multi_gpu or flags.num_processes not in (None, 1)
    layout = devices.torchrun_layout(os.environ, spec.workers, launch.ordinal) if is_multi_gpu else {}
    vars(flags).update(num_processes=spec.world_size, num_machines=1, main_process_port=0, gpu_ids="all")
    config = accelerate_config.complete(flags)
    if config is not None and config.num_processes != spec.world_size:
        warnings.append(
            f"num_processes: {config.num_processes} in Accelerate's configuration file has no effect: {REPLICAS} and "
            f"{PROCESSES} give {spec.world_size}"
        )
    for name in UNSUPPORTED:
        if getattr(flags, name, None):
            raise UsageError(
                f"accelerate launch --{name} is not supported; remove it from the command or the configuration file, "
                "and configure that feature in the script"
            )
    utilities = import_module("accelerate.utils")
    if not flags.cpu and (flags.multi_gpu or flags.use_fsdp or flags.use_megatron_lm):
        environment = utilities.prepare_multi_gpu_env(flags)
    else:
        environment = utilities.prepare_simple_launcher_cmd_env(flags)[1]
    kept = KEPT if flags.cpu or getattr(flags, "use_cpu", False) else (*KEPT, USE_CPU)
    environment = {name: value for name, value in environment.items() if name not in kept}
    return RankCommand([*_program(flags), *flags.training_script_args], os.environ | environment | layout, warnings)


def check_counts(nodes: str | None, per_node: str | None, spec: TrainingSpec) -> None:
    """Raise UsageError unless torchrun's --nnodes and --nproc-per-node, where given, describe the manifest's job.

    Another layout of the same number of processes is accepted. So is `--nnodes=$(WORLD_SIZE)`, because a PyTorchJob's
    WORLD_SIZE often counts pods.
    """
    given = {"--nnodes": nodes, "--nproc-per-node": per_node}
    text = "torchrun " + " ".join(f"{flag}={value}" for flag, value in given.items() if value)
    workers = spec.workers
    try:
        bounds = [int(bound) for bound in nodes.split(":")] if nodes else [1, spec.world_size]
        processes = int(per_node) if per_node and per_node not in BY_DEVICES else workers.processes
    except ValueError:
        raise UsageError(f"{text}: expected numbers; remove these flags, since {REPLICAS} sets the size") from None
    node_counts = range(bounds[0], bounds[-1] + 1) if nodes else (1, workers.replicas)
    has_same_size = processes > 0 and spec.world_size % processes == 0 and spec.world_size // processes in node_counts
    if not has_same_size and not (processes == workers.processes and spec.world_size in node_counts):
        raise UsageError(_contradiction(text, spec))


def _contradiction(flags: str, spec: TrainingSpec) -> str:
    return (
        f"{flags} contradicts the manifest, in which {REPLICAS} is {spec.workers.replicas} and {PROCESSES} is "
        f"{spec.workers.processes}; set those fields to the size that you want, or remove the launcher's counts"
    )


def _ignored(launcher: str, flags: Namespace, defaults: Namespace) -> list[str]:
    return [
        f"{launcher} --{name} has no effect: {advice}"
        for name, advice in IGNORED.items()
        if getattr(flags, name, None) not in (getattr(defaults, name, None), "all")
    ]


def _program(flags: Namespace) -> list[str]:
    if flags.no_python and flags.module:
        raise UsageError("--no-python and --module cannot be combined; remove one of them")
    python = [os.environ.get("PYTHON_EXEC", sys.executable), *(["-m"] if flags.module else [])]
    return [*([] if flags.no_python else python), flags.training_script]


def main(launcher: str, *arguments: str) -> int:
    """Replace this process with the launcher's script, or return an exit code if that is impossible."""
    launch = ProcessSettings.from_environment(os.environ)
    assert launch is not None, "only a worker is redirected here"
    try:
        if launcher == "accelerate":
            script = of_accelerate(arguments, launch)
        else:
            script = of_torchrun(arguments, launch, is_legacy=launcher == "torch.distributed.launch")
        for warning in script.warnings if launch.ordinal == 0 else ():
            print(f"paceline: {warning}", file=sys.stderr, flush=True)
        os.execvpe(script.command[0], script.command, script.environment)
    except (UsageError, ValueError, OSError) as error:
        refusal = error if isinstance(error, UsageError) else UsageError(f"{launcher} cannot run its script: {error}")
        failure.write(refusal, launch.termination_log)
        print(f"paceline: {refusal}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
