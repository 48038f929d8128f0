# The language model on 2 pods with 2 GPUs each, and 2 parameter servers on CPUs.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: gpu-parameter-server
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 2
    strategy: Synchronous
    reduceInPod: true  # A pod's GPUs average their gradients, and the pod pushes and pulls each byte once.
    template:
      spec:
        containers:
          - name: server
            resources:
              limits: {cpu: 2, memory: 2Gi}
  runPolicy: {stallTimeoutSeconds: 300} # Restart the training if it hangs.
  workers:
    replicas: 2
    template:
      spec:
        tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            # Worker 0 logs the SHA-256 of the weights that it saves, so that you can compare runs.
            command: [python, -m, paceline.examples.language, --save, weights.safetensors]
            resources:
              limits: {nvidia.com/gpu: 2, cpu: 4, memory: 16Gi}
