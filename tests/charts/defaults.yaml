apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-unchanged
spec:
  failurePolicy: Fail
  matchConditions:
  - expression: '!oldObject.spec.?runPolicy.?suspend.orValue(false) && oldObject.?status.?phase.orValue('''')
      != ''Suspended'''
    name: not-suspended
  - expression: oldObject.?status.?joined.orValue(false) || oldObject.?status.?trained.orValue(false)
      || oldObject.?status.?phase.orValue('Pending') != 'Pending' && !(oldObject.status.phase
      == 'Failed' && oldObject.status.?reason.orValue('') in ['InvalidSpec', 'UnsupportedImage'])
    name: started
  matchConstraints:
    resourceRules:
    - apiGroups:
      - paceline.dev
      apiVersions:
      - v1alpha1
      operations:
      - UPDATE
      resources:
      - distributedtrainings
  validations:
  - expression: object.spec.workers.template == oldObject.spec.workers.template
    message: 'spec.workers.template cannot be changed: delete and recreate the training'
  - expression: '!has(object.spec.parameterServer) || !has(object.spec.parameterServer.template)
      || object.spec.parameterServer.template == oldObject.spec.?parameterServer.?template.orValue(null)'
    message: 'spec.parameterServer.template cannot be changed: delete and recreate
      the training'
  - expression: '!has(object.spec.allReduce) || !has(object.spec.allReduce.template)
      || object.spec.allReduce.template == oldObject.spec.?allReduce.?template.orValue(null)'
    message: 'spec.allReduce.template cannot be changed: delete and recreate the training'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-unchanged
spec:
  policyName: paceline-unchanged
  validationActions:
  - Deny
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline
  namespace: paceline-system
spec:
  ingress:
  - from:
    - ipBlock:
        cidr: 169.254.7.127/32
  podSelector:
    matchLabels:
      app.kubernetes.io/instance: paceline
      app.kubernetes.io/name: paceline-operator
  policyTypes:
  - Ingress
---
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline
  namespace: paceline-system
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: paceline
      app.kubernetes.io/name: paceline-operator
  template:
    metadata:
      annotations:
        prometheus.io/port: '8080'
        prometheus.io/scrape: 'true'
      labels:
        app.kubernetes.io/instance: paceline
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: paceline-operator
        app.kubernetes.io/version: 0.7.0
        helm.sh/chart: paceline-0.7.0
    spec:
      containers:
      - env:
        - name: PACELINE_OPERATOR_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: PACELINE_OPERATOR_IDENTITY
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: PACELINE_OPERATOR_LEADER_ELECTION
          value: 'true'
        - name: PACELINE_OPERATOR_LEASE
          value: paceline
        - name: PACELINE_OPERATOR_WEB
          value: :8080
        - name: PACELINE_OPERATOR_POLL_SECONDS
          value: '5'
        - name: PACELINE_OPERATOR_FORCE_DELETE_SECONDS
          value: '60'
        - name: PACELINE_OPERATOR_METRICS_FROM
          value: '[]'
        - name: PACELINE_OPERATOR_RUNTIME_IMAGE
          value: localhost/paceline/runtime:0.7.0
        - name: PACELINE_OPERATOR_RUNTIME_PULL_POLICY
          value: IfNotPresent
        - name: PACELINE_OPERATOR_RUNTIME_PULL_SECRETS
          value: ''
        - name: PACELINE_OPERATOR_NODE_HEALTH
          value: '{"badIfFalse":["AcceleratedHardwareReady","KernelReady","NetworkingReady","StorageReady"],"badIfTrue":["GpuXidError","GpuMemWatch","GpuNvlinkWatch","GpuPcieWatch","GpuInforomWatch","GpuDriverWatch","SysLogsXIDError","SysLogsSXIDError","SysLogsGPUFallenOff","GpuSmWatch","GpuAllWatch","GpuNvswitchFatalWatch","NVHVXIDError","NVHVGpuMemWatch","NVHVGpuNvlinkWatch","NVHVGpuPcieWatch","NVHVGpuInforomWatch","NVHVGpuDriverWatch","NVHVGpuAllWatch","KernelDeadlock","ReadonlyFilesystem","XfsShutdown"],"taints":["nvidia.com/gpu-error","nvidia.com/gpu-xid-error","nvidia.com/gpu-nvlink-error","nvidia.com/syslog-xid-error"]}'
        image: localhost/paceline/operator:0.7.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          httpGet:
            path: /healthz
            port: metrics
          periodSeconds: 30
          timeoutSeconds: 5
        name: operator
        ports:
        - containerPort: 8080
          name: metrics
        readinessProbe:
          httpGet:
            path: /healthz
            port: metrics
          periodSeconds: 10
          timeoutSeconds: 5
        resources:
          limits:
            memory: 512Mi
          requests:
            cpu: 100m
            memory: 192Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 60
          httpGet:
            path: /healthz
            port: metrics
          periodSeconds: 2
      securityContext:
        runAsGroup: 1000
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: paceline
---
apiVersion: v1
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline
  namespace: paceline-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline
rules:
- apiGroups:
  - paceline.dev
  resources:
  - distributedtrainings
  verbs:
  - get
  - list
  - watch
  - delete
- apiGroups:
  - paceline.dev
  resources:
  - distributedtrainings/status
  verbs:
  - update
- apiGroups:
  - paceline.dev
  resources:
  - distributedtrainings/finalizers
  verbs:
  - update
- apiGroups:
  - kueue.x-k8s.io
  resources:
  - workloads/finalizers
  verbs:
  - update
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - list
  - watch
  - create
  - patch
  - delete
- apiGroups:
  - ''
  resources:
  - services
  verbs:
  - create
  - get
  - list
  - watch
  - update
- apiGroups:
  - ''
  resources:
  - secrets
  verbs:
  - create
  - get
  - update
- apiGroups:
  - ''
  resources:
  - events
  verbs:
  - list
  - create
- apiGroups:
  - networking.k8s.io
  resources:
  - networkpolicies
  verbs:
  - create
  - get
  - list
  - watch
  - update
- apiGroups:
  - kueue.x-k8s.io
  resources:
  - workloads
  verbs:
  - create
  - get
  - list
  - watch
  - delete
- apiGroups:
  - kueue.x-k8s.io
  resources:
  - workloads/status
  verbs:
  - update
- apiGroups:
  - scheduling.volcano.sh
  - scheduling.x-k8s.io
  - scheduling.run.ai
  - scheduling.k8s.io
  resources:
  - podgroups
  verbs:
  - create
  - delete
- apiGroups:
  - kueue.x-k8s.io
  resources:
  - resourceflavors
  - workloadpriorityclasses
  verbs:
  - get
- apiGroups:
  - scheduling.k8s.io
  resources:
  - priorityclasses
  verbs:
  - get
  - list
- apiGroups:
  - ''
  resources:
  - nodes
  verbs:
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: paceline
subjects:
- kind: ServiceAccount
  name: paceline
  namespace: paceline-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-lease
  namespace: paceline-system
rules:
- apiGroups:
  - coordination.k8s.io
  resources:
  - leases
  verbs:
  - create
- apiGroups:
  - coordination.k8s.io
  resourceNames:
  - paceline
  resources:
  - leases
  verbs:
  - get
  - update
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-lease
  namespace: paceline-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: paceline-lease
subjects:
- kind: ServiceAccount
  name: paceline
  namespace: paceline-system
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-reserved-names
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
    - apiGroups:
      - paceline.dev
      apiVersions:
      - v1alpha1
      operations:
      - CREATE
      resources:
      - distributedtrainings
  validations:
  - expression: object.spec.?workers.?template.?spec.?containers.orValue([]).all(c,
      c.?env.orValue([]).all(e, !e.name.startsWith('PACELINE_')))
    message: 'spec.workers.template.spec.containers[].env: the operator sets the variables
      that begin with PACELINE_; remove yours'
  - expression: object.spec.?workers.?template.?spec.?volumes.orValue([]).all(v, !(v.name
      in ['paceline-tls', 'paceline-shm'] || v.name == 'paceline-results' && has(object.spec.results)))
    message: 'spec.workers.template.spec.volumes: the names paceline-tls, paceline-shm
      and paceline-results are reserved by Paceline; choose another'
  - expression: object.spec.?parameterServer.?template.?spec.?containers.orValue([]).all(c,
      c.?env.orValue([]).all(e, !e.name.startsWith('PACELINE_')))
    message: 'spec.parameterServer.template.spec.containers[].env: the operator sets
      the variables that begin with PACELINE_; remove yours'
  - expression: object.spec.?parameterServer.?template.?spec.?volumes.orValue([]).all(v,
      !(v.name in ['paceline-tls', 'paceline-shm'] || v.name == 'paceline-results'
      && has(object.spec.results)))
    message: 'spec.parameterServer.template.spec.volumes: the names paceline-tls,
      paceline-shm and paceline-results are reserved by Paceline; choose another'
  - expression: object.spec.?allReduce.?template.?spec.?containers.orValue([]).all(c,
      c.?env.orValue([]).all(e, !e.name.startsWith('PACELINE_')))
    message: 'spec.allReduce.template.spec.containers[].env: the operator sets the
      variables that begin with PACELINE_; remove yours'
  - expression: object.spec.?allReduce.?template.?spec.?volumes.orValue([]).all(v,
      !(v.name in ['paceline-tls', 'paceline-shm'] || v.name == 'paceline-results'
      && has(object.spec.results)))
    message: 'spec.allReduce.template.spec.volumes: the names paceline-tls, paceline-shm
      and paceline-results are reserved by Paceline; choose another'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-reserved-names
spec:
  policyName: paceline-reserved-names
  validationActions:
  - Deny
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-metrics
  namespace: paceline-system
spec:
  clusterIP: None
  ports:
  - name: metrics
    port: 8080
    targetPort: metrics
  selector:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/name: paceline-operator
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-pod-deletion
spec:
  failurePolicy: Ignore
  matchConditions:
  - expression: oldObject.status.phase == 'Succeeded' && !has(oldObject.metadata.deletionTimestamp)
    name: succeeded
  - expression: has(oldObject.metadata.ownerReferences) && oldObject.metadata.ownerReferences.exists(owner,
      owner.kind == 'DistributedTraining' && owner.apiVersion.startsWith('paceline.dev/'))
    name: has-a-training
  - expression: '!(request.userInfo.username in [''system:serviceaccount:kube-system:generic-garbage-collector'',
      ''system:kube-controller-manager''])'
    name: not-the-garbage-collector
  matchConstraints:
    objectSelector:
      matchLabels:
        paceline.dev/unrecorded: 'true'
    resourceRules:
    - apiGroups:
      - ''
      apiVersions:
      - v1
      operations:
      - DELETE
      resources:
      - pods
  validations:
  - expression: has(namespaceObject.metadata.deletionTimestamp)
    message: 'this pod has succeeded, but Paceline''s operator has not recorded that
      yet: try again once the operator runs, or remove the pod''s label paceline.dev/unrecorded,
      after which the training may run again'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-pod-deletion
spec:
  policyName: paceline-pod-deletion
  validationActions:
  - Deny
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-pod-eviction
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
    - apiGroups:
      - ''
      apiVersions:
      - v1
      operations:
      - CREATE
      resources:
      - pods/eviction
  paramKind:
    apiVersion: v1
    kind: Pod
  validations:
  - expression: params.metadata.name != request.name || params.status.phase != 'Succeeded'
      || !has(params.metadata.ownerReferences) || !params.metadata.ownerReferences.exists(owner,
      owner.kind == 'DistributedTraining' && owner.apiVersion.startsWith('paceline.dev/'))
    message: 'this pod has succeeded, but Paceline''s operator has not recorded that
      yet: try again once the operator runs, or remove the pod''s label paceline.dev/unrecorded,
      after which the training may run again'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
  name: paceline-pod-eviction
spec:
  paramRef:
    parameterNotFoundAction: Allow
    selector:
      matchLabels:
        paceline.dev/unrecorded: 'true'
  policyName: paceline-pod-eviction
  validationActions:
  - Deny
---
apiVersion: v1
kind: ServiceAccount
metadata:
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-1'
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/name: paceline-test
  name: paceline-test
  namespace: paceline-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-1'
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/name: paceline-test
  name: paceline-test
  namespace: paceline-system
rules:
- apiGroups:
  - paceline.dev
  resources:
  - distributedtrainings
  verbs:
  - create
  - get
  - delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: '-1'
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/name: paceline-test
  name: paceline-test
  namespace: paceline-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: paceline-test
subjects:
- kind: ServiceAccount
  name: paceline-test
  namespace: paceline-system
---
apiVersion: v1
kind: Pod
metadata:
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/name: paceline-test
  name: paceline-test
  namespace: paceline-system
spec:
  containers:
  - args:
    - --namespace=paceline-system
    - --name=paceline-test
    - --image=localhost/paceline/trainer:0.7.0
    command:
    - python3
    - -m
    - paceline_operator.helm_test
    image: localhost/paceline/operator:0.7.0
    imagePullPolicy: IfNotPresent
    name: test
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
  restartPolicy: Never
  securityContext:
    runAsGroup: 1000
    runAsNonRoot: true
    runAsUser: 1000
    seccompProfile:
      type: RuntimeDefault
  serviceAccountName: paceline-test
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
    rbac.authorization.k8s.io/aggregate-to-admin: 'true'
    rbac.authorization.k8s.io/aggregate-to-edit: 'true'
    rbac.authorization.k8s.io/aggregate-to-view: 'true'
  name: paceline-view
rules:
- apiGroups:
  - paceline.dev
  resources:
  - distributedtrainings
  - distributedtrainings/status
  - distributedtrainings/scale
  verbs:
  - get
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app.kubernetes.io/instance: paceline
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: paceline-operator
    app.kubernetes.io/version: 0.7.0
    helm.sh/chart: paceline-0.7.0
    rbac.authorization.k8s.io/aggregate-to-admin: 'true'
    rbac.authorization.k8s.io/aggregate-to-edit: 'true'
  name: paceline-edit
rules:
- apiGroups:
  - paceline.dev
  resources:
  - distributedtrainings
  verbs:
  - create
  - update
  - patch
  - delete
  - deletecollection
- apiGroups:
  - paceline.dev
  resources:
  - distributedtrainings/scale
  verbs:
  - update
  - patch
