"""A Trainer script with optional features, for attempts.py. It never asks to resume."""

import copy
import os
import shutil
import time
from pathlib import Path

import peft
import torch
import transformers
from datasets_with_features import ROWS, Rows, network, training_data
from transformers import AutoConfig, EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments, set_seed

STEPS = 16
TEXT = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "head_dim": 8}
TEXT |= {"num_attention_heads": 2, "num_key_value_heads": 2, "pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 0}
IMAGE = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
IMAGE |= {"image_size": 8, "patch_size": 4}
EXPERTS = {"num_experts": 2, "num_local_experts": 2, "num_experts_per_tok": 2, "moe_intermediate_size": 8}


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def forward(self, x, labels):
        return {"loss": (self.layers(x)[:, 0] - labels).square().mean()}


class LazyLoader(torch.utils.data.DataLoader):
    def __iter__(self):
        yield from super().__iter__()


class Notes(TrainerCallback):
    def __init__(self, script):
        self.step_ended = script.step_ended

    def on_step_end(self, args, state, control, **_):
        self.step_ended(state.global_step)


class Average(TrainerCallback):
    """A moving average of the weights. The lazy one creates its copy only at the first step."""

    def __init__(self, is_lazy):
        self.is_lazy = is_lazy
        self.model = None

    def on_train_begin(self, args, state, control, model, **_):
        self.model = None if self.is_lazy else copy.deepcopy(model)

    @torch.no_grad()
    def on_step_end(self, args, state, control, model, **_):
        self.model = self.model or copy.deepcopy(model)
        for average, weight in zip(self.model.parameters(), model.parameters(), strict=True):
            average.lerp_(weight, 0.1)


class DeleteOptimizer(TrainerCallback):
    def on_save(self, args, state, control, **_):
        os.remove(f"{args.output_dir}/checkpoint-{state.global_step}/optimizer.pt")


class Poison(TrainerCallback):
    """It makes a weight infinite in step 7, unless an incident has come before."""

    def on_step_end(self, args, state, control, model, **_):
        if state.global_step == 7 and os.path.exists("saves") and '"incident"' not in Path("notes").read_text():
            next(model.parameters()).data.fill_(float("inf"))


class Unreadable(TrainerCallback):
    class Table(dict):
        def items(self):
            raise NotImplementedError

    def __init__(self):
        self.table = self.Table()


def architecture(kind):
    """Return a tiny model of one of Transformers' own architectures, and its data."""
    tokens = torch.randint(1, 31, (ROWS, 8))
    images = torch.randn(ROWS, 3, 8, 8)
    if kind in ("vit", "dinov2"):
        model = transformers.AutoModelForImageClassification.from_config(AutoConfig.for_model(kind, **IMAGE))
        return model, [{"pixel_values": each, "labels": index % 2} for index, each in enumerate(images)]
    if kind == "llava":
        parts = {"text_config": {"model_type": "llama", **TEXT}, "vision_config": IMAGE}
        model = transformers.LlavaForConditionalGeneration(transformers.LlavaConfig(**parts, image_token_index=31))
        tokens[:, :4] = 31
        return model, [{"input_ids": row, "labels": row, "pixel_values": images[0]} for row in tokens]
    settings = TEXT | (EXPERTS if "moe" in kind or kind == "mixtral" else {})
    if kind in ("gpt_neox", "gpt2", "bloom"):
        settings = {name: value for name, value in settings.items() if name != "head_dim"}
    model = transformers.AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **settings, use_cache=False))
    return model, [{"input_ids": row, "labels": row} for row in tokens]


def model_and_data(script, seed):
    kind = next((each.removeprefix("model ") for each in script.features if each.startswith("model ")), None)
    if kind is None:
        model = Regression()
        if script.has("large"):
            model.frozen = torch.nn.Parameter(torch.ones(25_000_000), requires_grad=False)
        return model, training_data(script, seed)
    model, data = architecture(kind)
    adapter = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], lora_dropout=0.1)
    if script.has("add_adapter"):
        model.add_adapter(adapter)
    return peft.get_peft_model(model, adapter) if script.has("lora") else model, data


def arguments(script):
    settings = {"max_steps": STEPS, "save_steps": 5, "logging_steps": 3, "per_device_train_batch_size": 4}
    for feature, more in {
        "epochs": {"max_steps": -1, "num_train_epochs": 3},
        "accumulation": {"gradient_accumulation_steps": 2, "per_device_train_batch_size": 2},
        "evaluation": {"eval_strategy": "epoch"},
        "early stopping": {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True},
        "rotation": {"save_total_limit": 1},
        "no saves": {"save_strategy": "no"},
        "workers": {"dataloader_num_workers": 1, "dataloader_multiprocessing_context": "fork"},
        "persistent": {"dataloader_persistent_workers": True},
        "fsdp": {"fsdp": True, "fsdp_config": {"version": 2}},
    }.items():
        settings |= more if script.has(feature) else {}
    folder = f"out-{time.time_ns()}" if script.has("dated folder") else "out"
    usual = {"use_cpu": not torch.cuda.is_available(), "report_to": [], "disable_tqdm": True, "learning_rate": 0.05}
    return TrainingArguments(folder, **usual, **settings, dataloader_pin_memory=False)


def train(script):
    class NotingTrainer(Trainer):
        def training_step(self, model, inputs, *arguments):
            script.trains_on(self.state.global_step + 1, next(iter(inputs.values()))[:, 0])
            return super().training_step(model, inputs, *arguments)

        def get_train_dataloader(self):
            if not script.has("own loader"):
                return super().get_train_dataloader()
            options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
            return LazyLoader(self.train_dataset, 4, collate_fn=self.data_collator, **options)

        def _save_checkpoint(self, *arguments, **keywords):
            self.state.last_folder = self.args.output_dir
            super()._save_checkpoint(*arguments, **keywords)

    set_seed(0)
    model = None
    for call in range(1, 3 if script.has("folds") or script.has("stages") else 2):
        script.call = call
        new, data = model_and_data(script, torch.randint(100, ()).item())
        model = model if model is not None and script.has("stages") else new
        average = Average(script.has("lazy average"))
        callbacks = [Notes(script)]
        callbacks += [average] if script.has("average") or script.has("lazy average") else []
        callbacks += [EarlyStoppingCallback(3)] if script.has("early stopping") else []
        callbacks += [DeleteOptimizer()] if script.has("deleted optimizer") else []
        callbacks += [Unreadable()] if script.has("unreadable") else []
        callbacks += [Poison()] if script.has("poison") else []
        validation = [row | {"labels": -row["labels"]} for row in map(Rows(script, 9).__getitem__, range(8))]
        trainer = NotingTrainer(
            model, arguments(script), train_dataset=data, eval_dataset=validation, callbacks=callbacks
        )
        result = trainer.train()
        assert getattr(trainer.state, "last_folder", "out").startswith("out")
        script.step_ended(0)
        script.export("weights", *model.state_dict().values(), *(average.model.parameters() if average.model else ()))
        losses = [each.get("loss", each.get("eval_loss", 0)) for each in trainer.state.log_history]
        script.export("figures", result.training_loss, result.global_step, trainer.state.epoch, losses, torch.rand(1))
        if script.has("cleanup") and script.rank == 0:
            shutil.rmtree("out")
