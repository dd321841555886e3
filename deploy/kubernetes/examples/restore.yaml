# A claim that is restored from a backup, which another cluster may have made. Replace the handle:
# `storctl backup list --remote REMOTE` shows the volume and the name of each backup.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotContent
metadata:
  name: notes-backup
spec:
  driver: csi.stor.dev
  deletionPolicy: Retain    # keeps the backup when the VolumeSnapshot is deleted
  sourceVolumeMode: Filesystem
  source:
    snapshotHandle: backup:REMOTE/VOLUME@NAME
  volumeSnapshotRef:
    name: notes-backup
    namespace: default
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata:
  name: notes-backup
  namespace: default
spec:
  source:
    volumeSnapshotContentName: notes-backup
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: notes
  namespace: default
spec:
  storageClassName: stor
  accessModes: [ReadWriteOnce]
  dataSource:
    apiGroup: snapshot.storage.k8s.io
    kind: VolumeSnapshot
    name: notes-backup
  resources:
    requests:
      storage: 10Gi         # at least the size of the backup
