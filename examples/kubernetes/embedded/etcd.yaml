# An application whose pods keep the log in etcd, and so need no volumes. See docs/operate/etcd.md.
# It needs the same Secret as statefulset.yaml, and serves the probes with app.mount("/coordlib", cluster.asgi()).
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  replicas: 5
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      terminationGracePeriodSeconds: 60  # for the last requests, and then close()
      containers:
        - name: shop
          image: shop  # with coordlib[etcd,http]; its server listens on port 8000
          env:
            - {name: COORDLIB_CLUSTER, value: shop}
            - {name: COORDLIB_LOG, value: "etcd://etcd-0.etcd:2379,etcd-1.etcd:2379,etcd-2.etcd:2379"}
            - {name: COORDLIB_BIND, value: "tcp://0.0.0.0:7400"}
            - {name: COORDLIB_SECRET, valueFrom: {secretKeyRef: {name: shop, key: secret}}}
          startupProbe: {httpGet: {path: /coordlib/livez, port: 8000}, periodSeconds: 2, failureThreshold: 150}
          livenessProbe: {httpGet: {path: /coordlib/livez, port: 8000}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /coordlib/readyz, port: 8000}, timeoutSeconds: 5, periodSeconds: 2}
---
apiVersion: v1
kind: Service  # only for clients: coordlib.connect("tcp://shop:7400")
metadata: {name: shop}
spec:
  selector: {app: shop}
  ports: [{port: 7400}]
