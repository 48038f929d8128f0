# Handwritten digits, updated as gradients arrive; no worker gets more than 4 steps ahead of the slowest.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits-stale-synchronous
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: StaleSynchronous
    staleSynchronous:
      bound: 4
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits, --lr, '0.02', --momentum, '0.5']
