# The language model on 2 pods with 2 GPUs each. A pod's GPUs average every step; the pods merge every 10 steps.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: gpu-local-steps
spec:
  topology: ParameterServer
  parameterServer:
    replicas: 1
    strategy: LocalSteps
    localSteps:
      steps: 10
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
