# Three members without an application. docs/operate/deployment.md explains how to create the Secret.
apiVersion: v1
kind: ConfigMap  # shared with the clients
metadata: {name: coordlib}
data:
  COORDLIB_CLUSTER: shop
  COORDLIB_MEMBERS: coordlib-0=tcp://coordlib-0.coordlib:7400,coordlib-1=tcp://coordlib-1.coordlib:7400,coordlib-2=tcp://coordlib-2.coordlib:7400
---
apiVersion: v1
kind: Service
metadata: {name: coordlib}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # members have to find each other before they are ready
  selector: {app: coordlib}
  ports: [{port: 7400}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: coordlib}
spec:
  serviceName: coordlib
  replicas: 3
  podManagementPolicy: Parallel  # a new cluster needs all members running
  minReadySeconds: 35  # cluster DNS may keep the old address of a pod for 30 s
  selector: {matchLabels: {app: coordlib}}
  template:
    metadata: {labels: {app: coordlib}}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:  # lets an image that does not run as root write to the volume
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
      topologySpreadConstraints:  # so that the loss of one node does not cost the quorum
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: coordlib}}
      containers:
        - name: coordlib
          image: shop  # any image with coordlib[http], such as your application's
          command: [coordlib, serve, --http, ":8000"]
          envFrom: [{configMapRef: {name: coordlib}}]
          env:
            - {name: COORDLIB_NODE, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: COORDLIB_BIND, value: "tcp://0.0.0.0:7400"}
            - {name: COORDLIB_DATA_DIR, value: /data/coordlib}
            - {name: COORDLIB_SECRET, valueFrom: {secretKeyRef: {name: coordlib, key: secret}}}
          resources:  # room for 167 MiB of state; see docs/operate/sizing.md
            requests: {memory: 512Mi}
            limits: {memory: 512Mi}
          startupProbe: {httpGet: {path: /livez, port: 8000}, periodSeconds: 2, failureThreshold: 150}
          livenessProbe: {httpGet: {path: /livez, port: 8000}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: 8000}, timeoutSeconds: 5, periodSeconds: 2}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 5Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget  # draining nodes evicts one member at a time
metadata: {name: coordlib}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: coordlib}}
