# Fine-tunes distilgpt2 with Hugging Face's Trainer and LoRA. It needs `pip install 'paceline[frameworks]'`, and downloads
# 350 MB. To see a worker replaced, add `--kill worker-1@20s` to `paceline run`.
# In a cluster, the checkpoints need a location, as in digits-checkpoint.yaml.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: lora
spec:
  topology: AllReduce
  checkpoint:
    everySteps: 20
  workers:
    replicas: 2
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.1.0 # add transformers, accelerate and peft to it
            command: [python, -m, paceline.examples.lora]
