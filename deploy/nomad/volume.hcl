# An example for `nomad volume create`. The name must be unique across all of Nomad's namespaces.
id           = "db"
name         = "db"
type         = "csi"
plugin_id    = "stor"
capacity_min = "1GiB"

capability {
  access_mode     = "single-node-writer"
  attachment_mode = "file-system"
}

mount_options {
  fs_type = "ext4"
}

# The parameters of docs/reference/storage-class.md.
parameters {
  replicas    = "2"
  keepDeleted = "7d"
}
