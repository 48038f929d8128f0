# Fine-tunes the pretrained language model distilgpt2. It needs `pip install transformers`, and downloads 350 MB.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: fine-tuning
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 1
    strategy: Synchronous
  workers:
    replicas: 2
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0 # add transformers to it
            command: [python, -m, paceline.examples.fine_tuning]
