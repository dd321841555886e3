# A StorageClass whose volumes are encrypted with the Secret `stor-key` in the namespace of each claim.
# Install the chart with encryption.enabled=true, and create the Secret before the first claim:
#   head -c 32 /dev/urandom | base64 > volumes.key
#   kubectl create secret generic stor-key --from-file=key=volumes.key
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: stor-encrypted
provisioner: csi.stor.dev
allowVolumeExpansion: true
parameters:
  encrypted: "true"
  csi.storage.k8s.io/fstype: ext4
  csi.storage.k8s.io/provisioner-secret-name: stor-key
  csi.storage.k8s.io/provisioner-secret-namespace: ${pvc.namespace}
  csi.storage.k8s.io/node-stage-secret-name: stor-key
  csi.storage.k8s.io/node-stage-secret-namespace: ${pvc.namespace}
