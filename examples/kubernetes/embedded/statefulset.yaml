# Three pods of an application, each with a member. docs/operate/deployment.md explains how to create the Secret.
# The application serves the probes on port 8000, with app.mount("/coordlib", cluster.asgi()).
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # members have to find each other before they are ready
  selector: {app: shop}
  ports: [{port: 7400}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: shop}
spec:
  serviceName: shop
  replicas: 3
  podManagementPolicy: Parallel  # a new cluster needs all members running
  minReadySeconds: 35  # cluster DNS may keep the old address of a pod for 30 s
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      terminationGracePeriodSeconds: 60  # for the last requests, and then close()
      containers:
        - name: shop
          image: shop
          env:
            - {name: COORDLIB_CLUSTER, value: shop}
            - {name: COORDLIB_NODE, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: COORDLIB_MEMBERS, value: "shop-0=tcp://shop-0.shop:7400,shop-1=tcp://shop-1.shop:7400,shop-2=tcp://shop-2.shop:7400"}
            - {name: COORDLIB_BIND, value: "tcp://0.0.0.0:7400"}
            - {name: COORDLIB_DATA_DIR, value: /data/coordlib}
            - {name: COORDLIB_SECRET, valueFrom: {secretKeyRef: {name: shop, key: secret}}}
          resources: {requests: {memory: 1Gi}, limits: {memory: 1Gi}}  # for the application and its member
          startupProbe: {httpGet: {path: /coordlib/livez, port: 8000}, periodSeconds: 2, failureThreshold: 150}
          livenessProbe: {httpGet: {path: /coordlib/livez, port: 8000}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /coordlib/readyz, port: 8000}, timeoutSeconds: 5, periodSeconds: 2}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 5Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget  # draining nodes evicts one member at a time
metadata: {name: shop}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: shop}}
