# Clients of the members in members.yaml. They need neither volumes nor stable names, so they can be scaled freely.
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker}
spec:
  replicas: 2
  selector: {matchLabels: {app: worker}}
  template:
    metadata: {labels: {app: worker}}
    spec:
      terminationGracePeriodSeconds: 60  # for the work in progress, and then close()
      containers:
        - name: worker
          image: shop
          command: [python, worker.py]  # your application
          envFrom: [{configMapRef: {name: coordlib}}]
          env:
            - {name: COORDLIB_MODE, value: client}
            - {name: COORDLIB_START_TIMEOUT, value: "300"}  # the members may still be starting
            - {name: COORDLIB_SECRET, valueFrom: {secretKeyRef: {name: coordlib, key: client-key}}}
