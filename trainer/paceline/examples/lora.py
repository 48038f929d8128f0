"""Fine-tune a pretrained language model with Hugging Face's Trainer and LoRA. Only one import is Paceline's."""

import argparse
import os
from pathlib import Path

from peft import LoraConfig, get_peft_model
from transformers import TrainingArguments, set_seed

from paceline.examples.fine_tuning import TEST_WINDOWS, pretrained, windows
from paceline.integrations.transformers import Trainer


def arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a GPT-2 model on huggingface.co, or a folder")
    parser.add_argument("--text", type=Path, default=Path(os.__file__).parent, help="folder of training text files")
    parser.add_argument("--files", default="*.py", help="glob pattern of the files to use")
    parser.add_argument("--characters", type=int, default=40_000, help="maximum number of characters to use")
    parser.add_argument("--length", type=int, default=64, help="context length in tokens")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--batch-size", type=int, default=4, help="sequences per worker and step")
    parser.add_argument("--lr", type=float, default=2e-3)
    parser.add_argument("--output", default="lora-adapter", help="where worker 0 writes the adapter")
    return parser.parse_args()


def main() -> None:
    """Train an adapter, and evaluate it on held-out text before training and after each epoch."""
    options = arguments()
    set_seed(0)
    model, tokenizer = pretrained(options.model)
    rows = [{"input_ids": window, "labels": window} for window in windows(tokenizer, options)]
    trainer = Trainer(
        model=get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, fan_in_fan_out=True)),
        args=TrainingArguments(
            options.output,
            num_train_epochs=options.epochs,
            per_device_train_batch_size=options.batch_size,
            learning_rate=options.lr,
            eval_on_start=True,
            eval_strategy="epoch",
            save_strategy="no",
            logging_steps=10,
            disable_tqdm=True,
        ),
        train_dataset=rows[:-TEST_WINDOWS],
        eval_dataset=rows[-TEST_WINDOWS:],
    )
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
