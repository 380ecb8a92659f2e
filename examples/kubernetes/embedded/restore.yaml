# A pod that mounts the volume of shop-0 while that member is stopped, for the restore in docs/operate/backups.md.
# Give it the same securityContext as the StatefulSet, so that the restored files have the right owner.
apiVersion: v1
kind: Pod
metadata: {name: restore}
spec:
  containers:
    - name: restore
      image: shop
      command: [sleep, infinity]
      env:
        - {name: COORDLIB_CLUSTER, value: shop}
        - {name: COORDLIB_NODE, value: shop-0}
        - {name: COORDLIB_MEMBERS, value: "shop-0=tcp://shop-0.shop:7400,shop-1=tcp://shop-1.shop:7400,shop-2=tcp://shop-2.shop:7400"}
        - {name: COORDLIB_DATA_DIR, value: /data/coordlib}
        - {name: COORDLIB_SECRET, valueFrom: {secretKeyRef: {name: shop, key: secret}}}
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data-shop-0}}]
