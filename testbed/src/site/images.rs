//! Builds stand-ins for the examples' images from the real programs, because a lab has no registry.

use std::{ffi::OsStr, path::Path, process::Command};

use super::acme::Acme;
use crate::{Docker, Engine as _, Lab, Ran, current_program, make_image};

/// An image with one program on top of the test image.
pub(super) struct Image {
    tag: &'static str,
    program: &'static str,
    /// The Dockerfile instructions of the image. `ACME_DIRECTORY` stands for the lab's CA.
    instructions: &'static [&'static str],
}

pub(super) const TRAEFIK: Image = Image {
    tag: "traefik:v3.7",
    program: "traefik",
    instructions: &[
        r#"CMD ["traefik"]"#,
        "EXPOSE 80",
        "ENV TRAEFIK_GLOBAL_CHECKNEWVERSION=false",
        "ENV TRAEFIK_CERTIFICATESRESOLVERS_CA_ACME_CASERVER=ACME_DIRECTORY",
        "ENV TRAEFIK_CERTIFICATESRESOLVERS_CA_ACME_KEYTYPE=EC256",
    ],
};
pub(super) const CADDY: Image = Image {
    tag: "caddy:2.11",
    program: "caddy",
    instructions: &[
        r#"CMD ["caddy", "run", "--config", "/etc/caddy/Caddyfile"]"#,
        "ENV XDG_DATA_HOME=/data",
    ],
};
pub(super) const NGINX: Image = Image {
    tag: "nginx:alpine",
    program: "nginx",
    instructions: &[
        r#"CMD ["nginx", "-e", "stderr", "-c", "/etc/nginx.conf"]"#,
        "EXPOSE 80",
        "STOPSIGNAL SIGQUIT",
    ],
};
pub(super) const ALPINE: Image =
    Image { tag: "alpine", program: "busybox", instructions: &[r#"CMD ["sh"]"#] };
pub(super) const MINIFLUX: Image = Image {
    tag: "miniflux/miniflux:2.3.4",
    program: "miniflux",
    instructions: &[r#"CMD ["miniflux"]"#, "EXPOSE 8080", "ENV LISTEN_ADDR=0.0.0.0:8080"],
};
pub(super) const POSTGRES: Image = Image {
    tag: "postgres:15",
    program: "postgres",
    instructions: &[r#"CMD ["start-postgres"]"#, "EXPOSE 5432", "USER postgres"],
};
pub(super) const PROMETHEUS: Image = Image {
    tag: "prom/prometheus:v3.5.0",
    program: "prometheus",
    instructions: &[
        r#"ENTRYPOINT ["prometheus"]"#,
        r#"CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]"#,
        "USER 65534",
    ],
};
pub(super) const NODE_EXPORTER: Image = Image {
    tag: "prom/node-exporter:v1.9.1",
    program: "prometheus-node-exporter",
    // Unlike the official build, Debian's enables the systemd collector.
    instructions: &[r#"ENTRYPOINT ["prometheus-node-exporter", "--no-collector.systemd"]"#],
};
/// Neither Debian nor conda-forge has Grafana, so a web server offers its files on its port.
pub(super) const GRAFANA: Image = Image {
    tag: "grafana/grafana:12.1.0",
    program: "busybox",
    instructions: &[
        r#"CMD ["httpd", "-f", "-p", "3000", "-h", "/etc/grafana"]"#,
        "USER 472",
        "STOPSIGNAL SIGKILL",
    ],
};

/// Gives each daemon the images of Miniflux and PostgreSQL.
///
/// # Errors
///
/// Fails if one of the programs is not installed.
pub fn import_miniflux(lab: &Lab, dockers: &[Docker]) -> anyhow::Result<()> {
    for image in [MINIFLUX, POSTGRES] {
        let archive = format!("{}/{}.tar", lab.dir().display(), image.program);
        image.build_with(lab, ["/dev/null", ""].map(OsStr::new), Path::new(&archive))?;
        for docker in dockers {
            docker.run_args(&image.import(&archive).collect::<Vec<_>>())?;
        }
    }
    Ok(())
}

impl Image {
    /// Writes the image's file system to `archive`.
    pub(super) fn build(&self, lab: &Lab, acme: &Acme, archive: &Path) -> anyhow::Result<()> {
        self.build_with(lab, [acme.certificate().as_os_str(), acme.dns_api().as_ref()], archive)
    }

    /// `acme` has the path of the CA's certificate, and the URL of its DNS API.
    fn build_with(&self, lab: &Lab, acme: [&OsStr; 2], archive: &Path) -> anyhow::Result<()> {
        let mut build = Command::new("bash");
        build
            .args(["-ec", SCRIPT, "image", self.program])
            .arg(archive)
            .arg(current_program("bin")?);
        build.arg(make_image(lab.dir())?).args(acme);
        Ran::run(build, format!("build the image {}", self.tag))?.ok().map(drop)
    }

    /// Returns the arguments with which Docker imports the image from `archive`.
    pub(super) fn import_arguments(&self, acme: &Acme, archive: &str) -> Vec<String> {
        self.import(archive).map(|it| it.replace("ACME_DIRECTORY", &acme.directory())).collect()
    }

    fn import<'a>(&self, archive: &'a str) -> impl Iterator<Item = &'a str> {
        let changes = self.instructions.iter().flat_map(|instruction| ["-c", instruction]);
        ["import"].into_iter().chain(changes).chain([archive, self.tag])
    }
}

/// Adds the program, the CA's certificate and the files that the programs need to the test image.
/// nginx reports its host name and the `X-Forwarded-For` header in the response's headers.
/// PostgreSQL creates its database at the first start, as the official image does.
/// `set-txt` is Traefik's DNS provider. With `DELETE_TXT=true`, it deletes all values of the record
/// after a challenge, as some real providers do.
const SCRIPT: &str = r#"
name=$1 out=$2 PATH=$3:$PATH base=$4 ca=$5 dns=$6 root=$2.root
for bin in /usr/lib/postgresql/*/bin; do PATH=$bin:$PATH; done
program=$(command -v "$name") || { echo "$name is not installed" >&2; exit 1; }
mkdir -p "$root"/{etc/ssl/certs,var/lib/nginx}
tar -C "$root" -xf "$base"
cp -L "$program" "$root/bin/$name"
for library in $(ldd "$program" | grep -oE '(=> |^\s)/[^ ]+' | grep -oE '/.+'); do
  mkdir -p "$root$(dirname "$library")"
  cp -Lu "$library" "$root$library"
done
cp "$ca" "$root/etc/ssl/certs/ca-certificates.crt"
echo root:x:0: >"$root/etc/group"
if [ "$name" = prometheus ]; then
  cp "$(command -v promtool)" "$root/bin"
  install -d -o 65534 "$root/prometheus"
fi
if [ "$name" = postgres ]; then
  home=${program%/bin/*}
  cp -R --parents "$home"/bin/{initdb,postgres} "$home"/lib/*.so "${home/lib/share}" /usr/share/zoneinfo "$root"
  cp "$home"/bin/{pg_dump,pg_isready,psql} "$root/bin"
  cp -Lu --parents $(ldd "$home"/bin/{initdb,pg_dump,psql} | grep -oE '=> /[^ ]+' | grep -oE '/.+' | sort -u) "$root"
  echo postgres:x:999:0::/:/bin/sh >>"$root/etc/passwd"
  install -d -o 999 -m 700 "$root"/var/{lib/postgresql/data,run/postgresql}
  chmod 1777 "$root/tmp"
  cat >"$root/bin/start-postgres" <<END
#!/bin/sh -e
export PGDATA=/var/lib/postgresql/data
if [ ! -e \$PGDATA/PG_VERSION ]; then
  echo "\$POSTGRES_PASSWORD" >/tmp/password
  $home/bin/initdb --no-sync --encoding UTF8 --pwfile /tmp/password \$POSTGRES_INITDB_ARGS
  echo host all all all scram-sha-256 >>\$PGDATA/pg_hba.conf
fi
exec $program -h '*' -c jit=off -c fsync=off
END
  chmod +x "$root/bin/start-postgres"
fi
cat >"$root/bin/set-txt" <<END
#!/bin/sh
[ "\$1" != present ] || wget -qO- --post-data "{\"host\": \"\$2\", \"value\": \"\$3\"}" $dns/set-txt
[ "\$1 \$DELETE_TXT" != "cleanup true" ] || wget -qO- --post-data "{\"host\": \"\$2\"}" $dns/clear-txt
END
chmod +x "$root/bin/set-txt"
cat >"$root/etc/nginx.conf" <<'END'
daemon off;
user root;
events {}
http {
  access_log off;
  server {
    listen 80;
    add_header X-Backend $hostname;
    add_header X-Forwarded-For $http_x_forwarded_for;
    return 200 "it works\n";
  }
}
END
tar -C "$root" -cf "$out" .
rm -rf "$root"
"#;
