# Handwritten digits, updated as gradients arrive; a gradient that is too stale is recomputed.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits-ringmaster
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: Ringmaster
    ringmaster:
      threshold: Auto
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits, --lr, '0.02', --momentum, '0.5']
