import torch
import transformers
from data import DATA, accuracy, network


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


arguments = transformers.TrainingArguments(
    "out",
    use_cpu=True,
    num_train_epochs=10,
    per_device_train_batch_size=16,
    learning_rate=0.01,
    report_to=[],
    save_strategy="no",
    disable_tqdm=True,
)
model = Model()
trainer = transformers.Trainer(model=model, args=arguments, train_dataset=DATA, data_collator=batch)
trainer.train()
print("RESULT", accuracy(model.network))
