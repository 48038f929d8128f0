# Handwritten digits, gradients summed in a ring by torch.distributed.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits-allreduce
spec:
  topology: AllReduce
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits]
