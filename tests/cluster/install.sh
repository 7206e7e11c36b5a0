#!/bin/bash
# install.sh FOLDER: unpacks Debian's containerd and iptables into FOLDER/bin. Installed as a
# package, containerd would become a service of the machine, or replace the one that Docker uses.
set -euo pipefail
folder=$(realpath "$1")
mkdir -p "$folder"/{bin,debian}
cd "$folder/debian"

apt-get download -qq containerd iptables libip4tc2 libip6tc2 libxtables12 libnetfilter-conntrack3 libnfnetlink0
for package in *.deb; do
    dpkg-deb --extract "$package" .
    rm "$package"
done

mv usr/bin/{containerd*,ctr} "$folder/bin"
libraries=$(echo "$PWD"/usr/lib/*-linux-gnu)
for name in ip{,6}tables{,-save,-restore}; do
    cat > "$folder/bin/$name" <<SCRIPT
#!/bin/sh
export LD_LIBRARY_PATH=$libraries XTABLES_LIBDIR=$libraries/xtables
exec $PWD/usr/sbin/xtables-legacy-multi $name "\$@"
SCRIPT
    chmod +x "$folder/bin/$name"
done
