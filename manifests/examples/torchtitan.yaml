# torchtitan's debug Llama with FSDP2. It needs GPUs, and resumes by itself.
# First apply volumes/checkpoints.yaml.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: torchtitan
spec:
  topology: AllReduce
  runPolicy: {backoffLimit: 3, stallTimeoutSeconds: 300}
  workers:
    launcher: Command
    replicas: 2
    template:
      spec:
        securityContext: {fsGroup: 1000}
        initContainers: # It writes a tiny model and data. Leave it out if you have your own.
          - name: input
            image: localhost/paceline/trainer:0.7.0 # Add transformers to it.
            command: [python, -m, paceline.examples.stacks.tiny, input]
            volumeMounts:
              - {name: input, mountPath: /workspace/input}
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0 # Add torchtitan to it.
            command:
              - torchrun
              - -m
              - torchtitan.train
              - --module=paceline.examples.stacks.titan
              - --config=small_llama
              - --hf_assets_path=input/model
              - --dataloader.dataset_path=input/data
              - --dump_folder=checkpoints/torchtitan
            resources:
              limits: {nvidia.com/gpu: 1}
            volumeMounts:
              - {name: checkpoints, mountPath: /workspace/checkpoints}
              - {name: input, mountPath: /workspace/input}
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
          - name: input
            emptyDir: {}
