# A snapshot of the claim `notes`, and a larger claim that is created from the snapshot.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata:
  name: notes-monday
spec:
  volumeSnapshotClassName: stor
  source:
    persistentVolumeClaimName: notes
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: notes-again
spec:
  storageClassName: stor
  accessModes: [ReadWriteOnce]
  dataSource:
    apiGroup: snapshot.storage.k8s.io
    kind: VolumeSnapshot
    name: notes-monday
  resources:
    requests:
      storage: 10Gi
