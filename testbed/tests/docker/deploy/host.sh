#!/bin/sh
# Gives a lab host an SSH server and the user admin. Every mount is private to that host.
#
# The caller sets shared, a directory of the lab, and project.
programs=$(dirname "$(command -v docker-compose)")/..
weft=$(realpath "$(command -v weft)")
own=/var/lib/ssh-host
mkdir -p $own/local/bin $own/local/build $own/local/programs $own/local/shared \
  $own/local/lib/docker/cli-plugins $own/sudoers.d /run/sshd
mount --bind "${weft%/*}" $own/local/build
mount --bind "$programs" $own/local/programs
mount --bind "${shared:?}" $own/local/shared
mount --rbind $own/local /usr/local
ln -sf /usr/local/programs/bin/docker /usr/local/bin/
ln -sf /usr/local/programs/bin/docker-compose /usr/local/lib/docker/cli-plugins/
ln -sf /usr/local/programs/buildx/plugin /usr/local/lib/docker/cli-plugins/docker-buildx

# The SSH user finds this as the host's weft. While a fault is due, faults.py gets the requests first.
cat >/usr/local/bin/weft <<END
#!/bin/sh
case "\$*" in 'compose executor --project='*) [ ! -e /usr/local/shared/fault ] || proxy='python3 /usr/local/shared/faults.py' ;; esac
exec \$proxy /usr/local/build/${weft##*/} "\$@"
END
chmod 755 /usr/local/bin/weft

printf '%s\n' 'root:*:0:0::/root:/bin/sh' 'sshd:*:100:65534::/run/sshd:/bin/false' \
  "admin:*:4321:4321::$own/home:/bin/bash" >$own/passwd
echo "127.0.0.1 localhost $(hostname)" >$own/hosts
install -d -o 4321 $own/home "/var/lib/${project:?}"
echo 'printf "a banner"' >$own/home/.bashrc

# The user reaches Docker through sudo on h3, and through the socket's group elsewhere.
if [ "$(hostname)" = h3 ]; then
  printf '%s\n' 'Defaults !pam_acct_mgmt, !pam_session' 'admin ALL=NOPASSWD: /usr/local/bin/docker' >$own/sudoers.d/admin
else
  chgrp 4321 /run/docker.sock
fi
for name in passwd hosts sudoers.d; do mount --bind $own/$name /etc/$name; done

key=/usr/local/shared/key
[ -e $key ] || ssh-keygen -q -t ed25519 -N '' -f $key
echo "* $(cat $key.pub)" >$own/known_hosts
cat >$own/ssh_config <<END
User admin
IdentityFile $key
IdentitiesOnly yes
IdentityAgent none
UserKnownHostsFile $own/known_hosts
KexAlgorithms curve25519-sha256
BatchMode yes
END
/usr/sbin/sshd -f /dev/null -h $key -o AuthorizedKeysFile=$key.pub -o StrictModes=no \
  -o PermitRootLogin=no -o PasswordAuthentication=no -o 'Subsystem sftp internal-sftp'
