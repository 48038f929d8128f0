import torch
import transformers
from data import DATA, accuracy, network

import paceline


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.network = network()

    def forward(self, points, labels):
        logits = self.network(points)
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}


def batch(samples):
    points, sides = zip(*samples, strict=True)
    return {"points": torch.stack(points), "labels": torch.stack(sides)}


class Trainer(transformers.Trainer):
    def get_train_dataloader(self):
        return paceline.shard(super().get_train_dataloader())


arguments = transformers.TrainingArguments(
    "out",
    use_cpu=True,
    num_train_epochs=10,
    per_device_train_batch_size=16,
    learning_rate=0.01,
    report_to=[],
    disable_tqdm=True,
    max_grad_norm=0,
    save_strategy="epoch" if paceline.rank() == 0 else "no",
)
model = Model()
model, optimizer = paceline.distribute(model, torch.optim.AdamW(model.parameters(), lr=0.01))
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=1000)
paceline.state(schedule=schedule)
trainer = Trainer(
    model=model, optimizers=(optimizer, schedule), args=arguments, train_dataset=DATA, data_collator=batch
)
trainer.train()
print("RESULT", accuracy(model.network))
