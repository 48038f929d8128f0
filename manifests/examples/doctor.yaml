# Checks the GPUs, drivers and network of 2 pods. Use the image, limits and variables of your own training.
#   kubectl apply -f manifests/examples/doctor.yaml
#   kubectl logs -f doctor-worker-0
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: doctor
spec:
  topology: AllReduce
  gradients:
    timeoutSeconds: 180
  runPolicy:
    backoffLimit: 0
  workers:
    replicas: 2
    template:
      spec:
        tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.cli, doctor]
            resources:
              limits: {nvidia.com/gpu: 1, cpu: 2, memory: 8Gi}
