# A task that only holds a volume at /data.

variable "volume" {}

variable "mode" {
  default = "file-system"
}

job "app" {
  group "app" {
    volume "data" {
      type            = "csi"
      source          = var.volume
      access_mode     = "single-node-writer"
      attachment_mode = var.mode
    }

    reschedule {
      delay          = "5s"
      delay_function = "constant"
      unlimited      = true
    }

    task "app" {
      driver = "exec"

      config {
        command = "/bin/busybox"
        args    = ["sleep", "86400"]
      }

      volume_mount {
        volume      = "data"
        destination = "/data"
      }
    }
  }
}
