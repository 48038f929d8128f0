# Handwritten digits: each update uses the first three of four gradients to arrive.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits-backup-workers
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: BackupWorkers
    backupWorkers:
      backups: 1
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits]
