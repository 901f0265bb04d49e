//! Builds stand-ins for the examples' images from the real programs, because a lab has no registry.

use std::process::Command;

use super::acme::Acme;
use crate::{Docker, Engine as _, Lab, Ran, current_program, make_image};

/// An image with one program on top of the test image.
pub(super) struct Image {
    tag: &'static str,
    program: &'static str,
    /// The Dockerfile instructions of the image.
    instructions: &'static [&'static str],
}

pub(super) const TRAEFIK: Image = Image {
    tag: "traefik:v3.7",
    program: "traefik",
    instructions: &[r#"CMD ["traefik"]"#, "EXPOSE 80"],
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

impl Image {
    pub(super) fn import(&self, lab: &Lab, acme: &Acme, dockers: &[Docker]) -> anyhow::Result<()> {
        let tar = lab.dir().join(format!("{}.tar", self.program)).display().to_string();
        let mut build = Command::new("bash");
        build.args(["-ec", SCRIPT, "image", self.program, &tar, &current_program("bin")?]);
        build.arg(make_image(lab.dir())?).arg(acme.certificate()).arg(acme.dns_api());
        Ran::run(build, format!("build the image {}", self.tag))?.ok()?;
        let changes = self.instructions.iter().flat_map(|instruction| ["-c", instruction]);
        let import: Vec<&str> =
            ["import"].into_iter().chain(changes).chain([&tar, self.tag]).collect();
        dockers.iter().try_for_each(|docker| docker.run_args(&import).map(drop))?;
        Ok(std::fs::remove_file(&tar)?)
    }
}

/// Adds the program, the CA's certificate and the files that the programs need to the test image.
/// nginx reports its host name and the `X-Forwarded-For` header in the response's headers.
const SCRIPT: &str = r#"
name=$1 out=$2 PATH=$3:$PATH base=$4 ca=$5 dns=$6 root=$2.root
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
cat >"$root/bin/set-txt" <<END
#!/bin/sh
[ "\$1" != present ] || wget -qO- --post-data "{\"host\": \"\$2\", \"value\": \"\$3\"}" $dns/set-txt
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
