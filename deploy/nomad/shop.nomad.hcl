# Two groups on weft's network `app`. Within the job, `web` resolves to the group's allocations. Other
# jobs use GROUP.JOB (web.shop). The static port needs two Nomad clients for the two allocations.

job "shop" {
  group "web" {
    count = 2

    network {
      mode = "cni/app"

      port "http" {
        static = 8080
        to     = 80
      }

      # Additional DNS names.
      cni {
        args = {
          WEFT_ALIASES = "frontend"
        }
      }
    }

    task "nginx" {
      driver = "docker"

      config {
        image = "nginx:alpine"
        ports = ["http"]
      }
    }
  }

  group "probe" {
    network {
      mode = "cni/app"
    }

    task "wget" {
      driver = "docker"

      config {
        image   = "alpine:3"
        command = "sh"
        args    = ["-c", "while sleep 10; do wget -qO- http://web.shop/; done"]
      }
    }
  }
}
