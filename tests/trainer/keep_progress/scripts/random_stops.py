"""Stop four Trainer ranks at random moments, and print what each start has done as a line of JSON.

Usage: random_stops.py SEED STOPS. This process stands for the pods' supervisors, with the real `HeldStop`. It imports
the libraries once and forks the ranks, because a real start takes many times as long as a training here.
"""

import hashlib
import json
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path

import torch
import transformers.trainer
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed

from paceline.keep_progress._torch import transformers_trainer
from paceline.keep_progress.keeper import Keeper
from paceline.keep_progress.stop_folder import StopSettings
from paceline.launch.local.ports import unused_port
from paceline.launch.processes.held_stop import HeldStop

RANKS = 4
STEPS = 40
MOMENTS = ("step", "accumulation", "evaluation", "save")
PAUSE_SECONDS = 0.02  # At each moment, so that a training outlasts the period in which the ranks poll.


def note(*words):
    with open("notes", "a") as file:
        file.write(json.dumps(words) + "\n")
    time.sleep(PAUSE_SECONDS)


def notes():
    return [json.loads(line) for line in Path("notes").read_text().split("\n")[:-1]]


def digest(model, optimizer):
    moments = [value for state in optimizer.state_dict()["state"].values() for _, value in sorted(state.items())]
    return hashlib.sha256(
        b"".join(each.detach().numpy().tobytes() for each in (*model.parameters(), *moments))
    ).hexdigest()


class Notes(TrainerCallback):
    def on_train_begin(self, args, state, control, model, optimizer, **_):
        note("begin", args.process_index, state.global_step, digest(model, optimizer))

    def on_substep_end(self, args, state, control, **_):
        note("accumulation", args.process_index)

    def on_prediction_step(self, args, state, control, **_):
        note("evaluation", args.process_index)

    def on_step_end(self, args, state, control, model, optimizer, **_):
        note("step", args.process_index, state.global_step, digest(model, optimizer))


def save_slowly(value, path, save=torch.save):
    """Leave half a file for a while, as a large one would."""
    save(value, path)
    if not isinstance(path, (str, Path)):  # Paceline passes an open file.
        return
    content = Path(path).read_bytes()
    Path(path).write_bytes(content[: len(content) // 2])
    note("save", int(os.environ["RANK"]))
    time.sleep(random.SystemRandom().random() * 5 * PAUSE_SECONDS)
    Path(path).write_bytes(content)


def train(rank, port, settings):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(RANKS), LOCAL_WORLD_SIZE=str(RANKS))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), **settings.to_environment())
    os.dup2(2, 1)
    transformers_trainer.patch(transformers.trainer, Keeper(lambda: None, lambda: False))
    torch.save = save_slowly
    set_seed(0)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(0, 50, (56, 8))]
    config = GPT2Config(vocab_size=50, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    periods = {"max_steps": STEPS, "save_steps": 4, "save_total_limit": 1, "eval_strategy": "steps", "eval_steps": 3}
    batches = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 2}
    args = TrainingArguments("out", use_cpu=True, report_to=[], disable_tqdm=True, **periods, **batches)
    Trainer(GPT2LMHeadModel(config), args, train_dataset=data, eval_dataset=data[:4], callbacks=[Notes()]).train()
    torch.distributed.barrier()


def start(run, chance=None):
    """Start the ranks once, each in a pod of its own. With `chance`, stop or kill one at a random moment."""
    Path("notes").write_text("")
    port = unused_port()
    attempt = os.urandom(4).hex()
    pods = [
        StopSettings(tempfile.mkdtemp(dir="."), run, attempt, 100.0, saves=os.path.abspath("saves"))
        for _ in range(RANKS)
    ]
    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=train, args=(rank, port, pod), daemon=True) for rank, pod in enumerate(pods)]
    for each in ranks:
        each.start()
    incident = {} if chance is None else disturb(ranks, pods, chance)
    for each in ranks:
        each.join()
    own = [each for each in notes() if each[1] == 0]
    return incident | {
        "codes": [each.exitcode for each in ranks],
        "began": [each[2:] for each in notes() if each[0] == "begin"],
        "steps": [each[2:] for each in own if each[0] == "step"],
        "folders": sorted(each.name for each in Path("out").iterdir()),
    }


def disturb(ranks, pods, chance):
    kind = chance.choice(["stop", "stop", "kill in a save", "kill in the last save"])
    moment = "save" if kind == "kill in a save" else chance.choice(MOMENTS)
    victim = chance.randrange(RANKS)

    def await_notes(name, count):
        """Return False if the training ends first."""
        while sum(each[0] == name for each in notes()) < count:
            if not all(each.is_alive() for each in ranks):
                return False
            time.sleep(0.002)
        return True

    if not (await_notes("begin", RANKS) and await_notes(moment, chance.randint(1, 8))):
        return {}
    held = HeldStop(pods[victim])
    while kind != "kill in a save" and held.holds() and (kind == "stop" or not held.is_agreed()):
        time.sleep(0.002)
    if kind == "kill in the last save":
        time.sleep(chance.random() * 10 * PAUSE_SECONDS)
    if kind != "stop":
        ranks[victim].kill()
        time.sleep(chance.random() * 20 * PAUSE_SECONDS)  # The survivors continue to write.
    for each in ranks:
        each.terminate()
    return {"kind": kind, "moment": moment}


def main(seed, stops):
    chance = random.Random(seed)
    os.mkdir("control")
    os.chdir("control")
    print(json.dumps(start("control")), flush=True)
    run = 0
    while stops > 0:
        run += 1
        os.mkdir(f"../{run}")
        os.chdir(f"../{run}")
        while True:
            done = start(str(run), chance if stops > 0 else None)
            print(json.dumps(done | {"run": run}), flush=True)
            stops -= "kind" in done
            if set(done["codes"]) <= {0, -signal.SIGTERM} and "kind" not in done:
                break
            assert "kind" in done, done


main(*map(int, sys.argv[1:]))
