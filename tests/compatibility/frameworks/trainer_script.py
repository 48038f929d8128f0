"""A language model with LoRA and answers of different lengths, which stops early after 16 of its 20 steps."""

import common
import peft
import torch
import transformers

from paceline.integrations.transformers import Trainer


def rows(count, seed):
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(32, (count, 12), generator=generator)
    prompts = torch.randint(1, 11, (count,), generator=generator)
    return [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(12) < prompt, -100)}
        for row, prompt in zip(tokens, prompts, strict=True)
    ]


def token_loss(outputs, labels, num_items_in_batch=None):
    """Sum in float64, where the model's own loss would round to float32."""
    logits = outputs.logits[:, :-1].flatten(0, 1)
    total = torch.nn.functional.cross_entropy(logits, labels[:, 1:].flatten(), reduction="sum")
    if not torch.is_grad_enabled():
        return total / (num_items_in_batch or 1)
    common.die_once_after(trainer.state.global_step)
    return total * common.noise() / num_items_in_batch


def metrics(prediction):
    return {"rows": len(prediction.predictions), "mean_logit": float(prediction.predictions.mean())}


torch.manual_seed(0)
config = transformers.GPT2Config(vocab_size=32, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
config.resid_pdrop = config.embd_pdrop = config.attn_pdrop = 0.0
config.use_cache = False
lora = peft.LoraConfig(task_type="CAUSAL_LM", r=2, fan_in_fan_out=True)
model = peft.get_peft_model(transformers.GPT2LMHeadModel(config), lora)
arguments = transformers.TrainingArguments(
    "out",
    per_device_train_batch_size=common.BATCH,
    per_device_eval_batch_size=2,
    gradient_accumulation_steps=common.ACCUMULATE,
    max_steps=20,
    learning_rate=0.01,
    max_grad_norm=0.01,
    logging_steps=3,
    eval_strategy="steps",
    eval_steps=4,
    save_steps=4,
    metric_for_best_model="rows",  # It never improves.
    restore_callback_states_from_checkpoint=True,
    disable_tqdm=True,
    dataloader_pin_memory=False,
)
trainer = Trainer(
    model=model,
    args=arguments,
    train_dataset=rows(48, seed=1),
    eval_dataset=rows(7, seed=2),
    compute_loss_func=token_loss,
    compute_metrics=metrics,
    callbacks=[transformers.EarlyStoppingCallback(3)],
)
trainer.train(resume_from_checkpoint=common.OWN_CHECKPOINT)
history = trainer.state.log_history
common.finish(
    model,
    steps=trainer.state.global_step,
    evaluated=[entry["eval_rows"] for entry in history if "eval_rows" in entry][-1],
    metrics=[entry[name] for entry in history for name in ("loss", "eval_mean_logit") if name in entry][-2:],
)
