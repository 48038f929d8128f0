# A plain FSDP2 script. Run it with --slow worker-1=50ms to see the slow worker named.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: fsdp
spec:
  topology: AllReduce
  runPolicy: {stallTimeoutSeconds: 300} # Restart the training if it hangs.
  workers:
    replicas: 2
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.fsdp]
