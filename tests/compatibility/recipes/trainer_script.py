"""The recipes with Hugging Face Trainer."""

import copy

import accelerate
import task
import transformers

import paceline
from paceline.integrations.transformers import Trainer

average = {}


class Average(transformers.TrainerCallback):
    def on_train_begin(self, *_, model, **__):
        average.update(copy.deepcopy(model.state_dict()))
        paceline.state(average=average)

    def on_step_end(self, *_, model, **__):
        task.die_once(trainer.state.global_step)
        for name, value in model.state_dict().items():
            average[name].lerp_(value, 0.01)


batch_size = task.GLOBAL_BATCH // paceline.world_size()
arguments = transformers.TrainingArguments(
    "out",
    per_device_train_batch_size=batch_size,
    per_device_eval_batch_size=batch_size,
    gradient_accumulation_steps=task.ACCUMULATE,
    num_train_epochs=6,
    optim="adagrad",
    learning_rate=0.05,
    max_grad_norm=0,  # torch cannot clip sparse gradients.
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    use_cpu=True,
    disable_tqdm=True,
    parallelism_config=accelerate.ParallelismConfig(tp_size=2) if task.KIND == "tensor" else None,
    **({"fsdp": True, "fsdp_config": {"version": 2}} if task.KIND == "fsdp2" else {}),
)
train_set, test_set = ([{"input_ids": x, "labels": y} for x, y in each] for each in task.datasets())
callbacks = [Average(), transformers.EarlyStoppingCallback(task.PATIENCE)]
trainer = Trainer(task.pretrained(), arguments, train_dataset=train_set, eval_dataset=test_set, callbacks=callbacks)
trainer.train()
trainer.save_model(".")
task.finish(average, epochs=trainer.state.epoch, best=trainer.state.best_metric, final=trainer.evaluate()["eval_loss"])
