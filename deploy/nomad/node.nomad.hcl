# The node plugin of Stor's CSI driver. It formats and mounts volumes on every client. See docs/admin/nomad.md.

variable "data_dir" {
  description = "The data_dir of the Nomad clients."
  default     = "/opt/nomad/data"
}

variable "satellite" {
  description = "The socket of the satellite on each client."
  default     = "/var/lib/stor/satellite/local.sock"
}

job "stor-node" {
  type = "system"
  # Higher than that of other jobs, which can then not preempt the plugin.
  priority = 100

  group "node" {
    task "plugin" {
      driver = "raw_exec"

      config {
        command = "stor-csi"
        args    = ["node", "--satellite", var.satellite]
      }

      csi_plugin {
        id   = "stor"
        type = "node"
        # The plugin runs in no container, so Nomad must give it the host's paths.
        stage_publish_base_dir = "${var.data_dir}/client/csi/node/stor"
      }

      # The check of a large file system needs more memory than the plugin itself.
      resources {
        cpu    = 100
        memory = 512
      }
    }
  }
}
