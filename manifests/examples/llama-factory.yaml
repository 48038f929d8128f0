# LLaMA-Factory with LoRA. It resumes from output_dir by itself, unless overwrite_output_dir is set.
# First apply volumes/checkpoints.yaml. On GPUs, add a limit of `nvidia.com/gpu`.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: llama-factory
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
            image: localhost/paceline/trainer:0.7.0 # Add llamafactory to it, and then the latest datasets.
            command:
              - llamafactory-cli
              - train
              - --model_name_or_path=input/model
              - --dataset_dir=input
              - --dataset=sums
              - --template=empty
              - --stage=sft
              - --finetuning_type=lora
              - --do_train
              - --output_dir=checkpoints/llama-factory
              - --max_steps=40
              - --save_steps=10
              - --logging_steps=1
              - --learning_rate=1e-3
              - --per_device_train_batch_size=4
              - --gradient_accumulation_steps=2
              - --report_to=none
              - --disable_tqdm=true
            env: # Without these, each pod trains a model of its own.
              - {name: FORCE_TORCHRUN, value: "1"}
              - {name: NNODES, value: $(PET_NNODES)}
              - {name: NODE_RANK, value: $(RANK)}
              - {name: NPROC_PER_NODE, value: $(PET_NPROC_PER_NODE)}
              - {name: ACCELERATE_TORCH_DEVICE, value: cpu} # Remove this on GPUs.
              - {name: DISABLE_VERSION_CHECK, value: "1"} # The datasets that it asks for fails from Python 3.14 on.
            volumeMounts:
              - {name: checkpoints, mountPath: /workspace/checkpoints}
              - {name: input, mountPath: /workspace/input}
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
          - name: input
            emptyDir: {}
