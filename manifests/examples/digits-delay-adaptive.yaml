# Handwritten digits, updated as gradients arrive; staler gradients get a lower learning rate.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits-delay-adaptive
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: DelayAdaptive
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits, --lr, '0.02', --momentum, '0.5']
