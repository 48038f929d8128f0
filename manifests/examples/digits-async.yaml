# Handwritten digits, updated as gradients arrive; one that is more than 8 updates old is rejected.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits-async
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: Asynchronous
    asynchronous:
      maxStaleness: 8
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits, --lr, '0.02', --momentum, '0.5']
