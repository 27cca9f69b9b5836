#!/bin/sh
# Installs swarm from a release directory. `swarm node add` runs it too, with --stdin.
# Only the last line runs a command, so a partial download of this script does nothing.
set -eu

usage() {
    cat <<'USAGE'
Installs swarm from a release directory, after verifying its checksum.

  install.sh [--prefix DIRECTORY | --package] [--no-restart] [URL | PATH]     default: the directory of this script
  curl -fsSL URL/install.sh | sh -s -- URL

  --prefix DIRECTORY   unpack the static archive there (default: /usr/local)
  --package            install the Debian package (default if it is already installed)
  --no-restart         leave a running swarmd alone, as after `swarm upgrade` (archive only)
  --stdin              unpack an archive that the caller has verified, from standard input

Restarts swarmd if systemd runs it, but does not start it. Containers keep running.
USAGE
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

has() { command -v "$1" >/dev/null; }

parse_arguments() {
    method='' prefix=/usr/local release='' restart=yes
    while [ $# -gt 0 ]; do
        case $1 in
        -h | --help) usage && exit ;;
        --package | --stdin) set_method "${1#--}" ;;
        --no-restart) restart='' ;;
        --prefix=*) set_method archive && prefix=${1#*=} ;;
        --prefix)
            set_method archive
            prefix=${2:-}
            [ $# -eq 1 ] || shift
            ;;
        -*) fail "unknown option $1; see --help" ;;
        *)
            [ -z "$release" ] || fail "expected one release directory, but got $release and $1"
            release=${1#file://}
            ;;
        esac
        shift
    done
    case $prefix in
    '') fail "--prefix needs a directory" ;;
    /*) prefix=${prefix%/} ;;
    *) prefix=$PWD/${prefix%/} ;;
    esac
    case $0 in *install.sh) release=${release:-$(dirname "$0")} ;; esac
}

set_method() {
    [ -z "$method" ] || fail "pass only one of --prefix, --package and --stdin"
    method=$1
}

# Up to release 0.2.0 the package was called swarm. Debian's unrelated swarm has versions from 1.
is_package_installed() {
    dpkg-query -W -f='${db:Status-Status} ${Package} ${Version}\n' swarmd swarm 2>/dev/null |
        grep -qE '^(installed|unpacked|half-[a-z]*) (swarmd |swarm 0\.)'
}

# Copies the file $1 of the release into $downloads.
fetch() {
    from=${release%/}/$1
    case $release in
    http://* | https://*)
        if has curl; then
            curl -fsSL --globoff --proto-redir "=https,${release%%:*}" --connect-timeout 30 --speed-time 60 -o "$downloads/$1" "$from"
        elif wget --version >/dev/null 2>&1; then
            # wget would follow a redirect from HTTPS to HTTP.
            case $release in https:*) option=--max-redirect=0 ;; *) option=-q ;; esac
            wget -q "$option" -T 60 -O "$downloads/$1" "$from"
        elif has wget && [ "${release%%:*}" = http ]; then
            # BusyBox's wget may not verify certificates, and Debian's build crashes with -T.
            wget -q -O "$downloads/$1" "$from"
        else
            fail "cannot download $from: install curl or GNU wget"
        fi
        ;;
    *) cp -- "$from" "$downloads/$1" ;;
    esac || fail "cannot get $from: check the URL or path of the release directory. Nothing was installed."
}

# Fetches and verifies the file whose name is $1, a version, and $2. Sets $verified to its path.
fetch_verified() {
    [ -n "$release" ] || fail "pass the URL or path of a release directory; see --help"
    has sha256sum || fail "cannot verify the release: install sha256sum"
    downloads=$(mktemp -d)
    fetch SHA256SUMS
    line=$(tr -d '\r' <"$downloads/SHA256SUMS" | grep -E "^[0-9a-f]{64} [ *]$1[0-9A-Za-z.+~-]+$2\$") ||
        fail "SHA256SUMS of $release has no checksum for $1VERSION$2: use a complete release. Nothing was installed."
    [ "$(echo "$line" | wc -l)" -eq 1 ] ||
        fail "SHA256SUMS of $release lists $1VERSION$2 more than once: keep one release in a directory. Nothing was installed."
    name=${line##*[ *]}
    fetch "$name"
    verified=$downloads/$name
    [ "$(sha256sum <"$verified")" = "${line%% *}  -" ] ||
        fail "$name does not match its checksum: it is damaged or incomplete, so get the release again. Nothing was installed."
}

# Unpacks the archive on standard input into $prefix, if its programs run on this machine.
unpack() {
    # On the destination's file system, so that each file is replaced atomically.
    staging=$(mkdir -p "$prefix/" && mktemp -d "$prefix/.swarm.XXXXXX") ||
        fail "cannot write to $prefix: run as root, or pass --prefix ~/.local"
    tar -C "$staging" -xzf -
    cause=$("$staging/bin/swarmd" --version 2>&1 && "$staging/bin/swarm" --version 2>&1) ||
        fail "the programs do not run on this machine ($(echo "$cause" | tail -n 1)): use the static programs of a release"
    sync -f "$staging" 2>/dev/null || sync
    (cd "$staging" && find . -type f ! -path ./bin/swarmd) | while read -r file; do
        is_current "$file" || put "$file"
    done
    # swarmd comes last, because it marks the installation as complete.
    is_daemon_new=''
    is_current bin/swarmd || is_daemon_new=yes
    [ -z "$is_daemon_new" ] || put bin/swarmd
    # SELinux labels files by the directory in which they were created.
    ! has restorecon || restorecon -R "$prefix/bin" "$prefix/lib/systemd"
}

is_current() { cmp -s "$staging/$1" "$prefix/$1" 2>/dev/null; }

put() {
    mkdir -p "$prefix/${1%/*}"
    mv -f "$staging/$1" "$prefix/$1"
}

install_archive() {
    fetch_verified swarm- "-linux-$(uname -m).tar.gz"
    unpack <"$verified"
    # The units name this prefix.
    if [ "$prefix" = /usr/local ] && [ -d /run/systemd/system ] && [ "$(id -u)" -eq 0 ]; then
        systemctl daemon-reload
        exemption=/etc/needrestart/conf.d/swarmd.conf
        [ -e "$exemption" ] || [ ! -e "$prefix/share/swarm/needrestart.conf" ] ||
            install -D -m 644 "$prefix/share/swarm/needrestart.conf" "$exemption"
        [ -z "$is_daemon_new" ] || [ -z "$restart" ] || systemctl try-restart swarmd
    fi
    echo "Installed $("$prefix/bin/swarm" --version) in $prefix."
    case :$PATH: in *":$prefix/bin:"*) ;; *) echo "Add $prefix/bin to your PATH." ;; esac
}

install_package() {
    [ -n "$restart" ] || fail "the package always restarts swarmd: omit --no-restart, and upgrade one node at a time"
    has apt-get || fail "the package needs Debian or Ubuntu: omit --package"
    [ "$(id -u)" -eq 0 ] || fail "installing the package needs root: run as root, or pass --prefix ~/.local"
    [ ! -e /usr/local/bin/swarmd ] || fail "/usr/local/bin/swarmd would hide the package's programs: pass --prefix /usr/local to replace it"
    fetch_verified swarmd_ "_$(dpkg --print-architecture).deb"
    # apt reads the file as an unprivileged user.
    chmod 755 "$downloads"
    # Keeps an edited settings file without asking: standard input may be this script.
    DEBIAN_FRONTEND=noninteractive apt-get install -y -o Dpkg::Options::=--force-confold "$verified" </dev/null
    echo "Installed the package ${verified##*/}."
}

main() {
    parse_arguments "$@"
    [ "$(uname -s)" = Linux ] || fail "a release has programs only for Linux: build the command with \`cargo install --locked --git URL swarm\`"
    umask 022
    downloads='' staging=''
    trap 'rm -rf ${downloads:+"$downloads"} ${staging:+"$staging"}' EXIT
    trap 'exit 1' HUP INT TERM
    if [ -z "$method" ] && is_package_installed; then method=package; fi
    case $method in
    stdin) unpack ;;
    package) install_package ;;
    *) install_archive ;;
    esac
}

{ main "$@"; }
