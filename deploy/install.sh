#!/bin/sh
# Installs swarm from a release directory, or uninstalls it. `swarm node add` runs it too, with --stdin.
# Only the last line runs a command, so a partial download of this script does nothing.
set -eu

# The files of every installation, below its prefix. deploy/files lays them out for the package and the archive,
# and cli/build.rs reads the list for `swarm node add`. It is here so that this script can uninstall by itself.
#
#   program, optional-program   the program of that name
#   text SOURCE…                these files of the repository, concatenated
#   settings SOURCE COPY        a file of the repository, which is also copied to COPY unless that exists
#   manual                      a directory with the compressed pages of `swarm man`
#   completion SHELL            the output of `swarm completion`
installed_files() {
    cat <<'FILES'
bin/swarm                                   program
bin/swarmd                                  program
bin/swarm-shim                              optional-program
lib/systemd/system/swarmd.service           text deploy/swarmd.service
lib/systemd/system/swarmd-shutdown.service  text deploy/swarmd-shutdown.service
share/swarm/install.sh                      text deploy/install.sh
share/swarm/swarmd.toml                     settings deploy/swarmd.toml /etc/swarm/swarmd.toml
share/swarm/needrestart.conf                settings deploy/needrestart.conf /etc/needrestart/conf.d/swarmd.conf
share/doc/swarm/copyright                   text LICENSE-MIT LICENSE-APACHE
share/doc/swarm/prometheus/alerts.yml       text deploy/prometheus/alerts.yml
share/doc/swarm/prometheus/board.json       text deploy/prometheus/board.json
share/doc/swarm/prometheus/prometheus.yml   text deploy/prometheus/prometheus.yml
share/man/man1                              manual
share/bash-completion/completions/swarm     completion bash
share/zsh/vendor-completions/_swarm         completion zsh
share/fish/vendor_completions.d/swarm.fish  completion fish
FILES
}

# Prints the path and the copy of each settings file.
settings_files() { installed_files | sed -n 's/  *settings [^ ]*//p'; }

usage() {
    cat <<'USAGE'
Installs swarm from a release directory, after verifying its checksum, or uninstalls it.

  install.sh [--prefix DIRECTORY | --package] [--no-restart] [URL | PATH]     default: the directory of this script
  curl -fsSL URL/install.sh | sh -s -- URL
  install.sh --uninstall [--purge] [--prefix DIRECTORY | --package]           default: /usr/local and the package

  --prefix DIRECTORY   unpack the static archive there (default: /usr/local)
  --package            install the Debian package (default if it is already installed)
  --no-restart         leave a running swarmd alone, as after `swarm upgrade` (archive only)
  --stdin              unpack an archive that the caller has verified, from standard input
  --uninstall          stop swarmd and its containers, and remove its networks and the installed files
  --purge              with --uninstall, also delete the volumes, images, cluster state and settings

An installation restarts swarmd if systemd runs it, but does not start it. Containers keep running.
It refuses to skip a release while swarmd runs in a swarm.
USAGE
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

has() { command -v "$1" >/dev/null; }

is_root() { [ "$(id -u)" -eq 0 ]; }

# Whether the units and the files in /etc belong to this installation. The units name its prefix.
is_system_wide() { [ "$prefix" = /usr/local ] && is_root; }

parse_arguments() {
    method='' prefix=/usr/local release='' restart=yes uninstall='' purge=''
    while [ $# -gt 0 ]; do
        case $1 in
        -h | --help) usage && exit ;;
        --package | --stdin) set_method "${1#--}" ;;
        --no-restart) restart='' ;;
        --uninstall) uninstall=yes ;;
        --purge) purge=yes ;;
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
    [ -z "$purge" ] || [ -n "$uninstall" ] || fail "--purge needs --uninstall"
    if [ -n "$uninstall" ]; then
        [ -z "$release" ] || fail "--uninstall needs no release directory: omit $release, or pass it with --prefix"
        if [ "$method" = stdin ] || [ -z "$restart" ]; then fail "--uninstall cannot be combined with --stdin or --no-restart"; fi
    fi
    if [ -n "$uninstall" ] && [ -z "$method" ]; then use_own_prefix; fi
    case $0 in *install.sh) release=${release:-$(dirname "$0")} ;; esac
}

# The copy of this script in an installation with its own prefix uninstalls that installation.
use_own_prefix() {
    case $0 in *install.sh) own=$(readlink -f "$0") || return 0 ;; *) return 0 ;; esac
    case $own in
    /usr/share/swarm/install.sh | "$(readlink -f /usr/local)"/share/swarm/install.sh) ;;
    */share/swarm/install.sh) method=archive prefix=${own%/share/swarm/install.sh} ;;
    esac
}

set_method() {
    [ -z "$method" ] || fail "pass only one of --prefix, --package and --stdin"
    method=$1
}

# Whether the package's state in dpkg matches the pattern $1.
is_package_in_state() { dpkg-query -W -f='${db:Status-Status}\n' swarmd 2>/dev/null | grep -qxE "$1"; }

present='installed|unpacked|half-[a-z]*|triggers-[a-z]*'
is_package_installed() { is_package_in_state "$present"; }

# BEGIN checks: deploy/package copies this section into the package's maintainer scripts.

has_systemd() { [ -d /run/systemd/system ]; }

# Prints the PID of the process that listens on this host's socket, or nothing.
socket_owner() {
    socket=${SWARM_RUN_DIR:-/run/swarm}/swarm.sock
    [ -S "$socket" ] || return 0
    # The kernel lists the socket under the name that it was bound to, which has a suffix.
    grep -F " $socket" /proc/net/unix | while read -r _ _ _ flags _ _ inode _; do
        [ "$flags" = 00010000 ] || continue
        # shellcheck disable=SC2012 # BusyBox's find lacks -lname.
        ls -l /proc/[0-9]*/fd 2>/dev/null | sed -n "\\,^/proc/,h; /socket:\\[$inode\\]\$/{g; s,[^0-9],,gp;}"
    done | while read -r pid; do
        # In another mount namespace, the same name is another socket.
        # shellcheck disable=SC3013 # Every sh on Linux has -ef.
        if [ "/proc/$pid/root$socket" -ef "$socket" ]; then echo "$pid" && break; fi
    done
}

# Prints the variable $2 of the process $1.
variable_of() { tr '\0' '\n' 2>/dev/null <"/proc/$1/environ" | sed -n "s/^$2=//p"; }

# Prints the PID of this host's swarmd, or nothing. During a trial that is the supervisor, to whose build the node may return.
daemon_pid() {
    pid=''
    if has_systemd; then pid=$(systemctl show --value -p MainPID swarmd 2>/dev/null) || true; fi
    if [ "${pid:-0}" = 0 ]; then
        pid=$(socket_owner)
        [ -n "$pid" ] || return 0
        parent=$(sed -n 's/^PPid:[^0-9]*//p' "/proc/$pid/status")
        [ -z "$(variable_of "$parent" SWARM_HANDOVER)" ] || pid=$parent
    fi
    [ ! -e "/proc/$pid/exe" ] || echo "$pid"
}

# Whether the swarmd with the PID $1 is in a swarm. Its API would depend on its release, so this reads its data directory.
is_in_swarm() {
    data=$(tr '\0' '\n' <"/proc/$1/cmdline" | sed -n '/^--data-dir$/{n; p;}; s/^--data-dir=//p')
    data=${data:-$(variable_of "$1" SWARM_DATA_DIR)}
    case ${data:=/var/lib/swarm} in /*) data=/proc/$1/root$data ;; *) data=/proc/$1/cwd/$data ;; esac
    [ -e "$data/node.json" ]
}

# Prints the feature level of the program $1. The first release lacks the flag.
level_of() { "$1" --feature-level 2>/dev/null </dev/null | grep -xE '[0-9]+' || echo 1; }

# Fails if a swarmd runs in a swarm, and is more than one release older than the feature level $1.
check_jump() {
    pid=$(daemon_pid)
    if [ -z "$pid" ] || ! is_in_swarm "$pid"; then return 0; fi
    # After `swarm upgrade`, the installed program is not the one that runs.
    [ "$(level_of "/proc/$pid/exe")" -lt $(($1 - 1)) ] || return 0
    # Release 0.N.0 has the level N + 9. The advice is that of `jump_advice` in proto/src/level.rs.
    previous=0.$(($1 - 10)).0
    cat >&2 <<REFUSAL
swarmd: this node runs a release before $previous, which is too old for a live upgrade. Nothing was installed.
To upgrade, either upgrade the cluster to $previous first, or stop swarmd on all managers, install this release on every node, and then start the managers; containers keep running both ways.
Stop swarmd on a worker too before you install this release there. See docs/upgrades.md.
REFUSAL
    return 1
}

# Whether dpkg has the package of 0.2.0 in a state that matches the pattern $1. Debian's unrelated swarm has versions from 1.
has_former_package() { dpkg-query -W -f='${db:Status-Status} ${Version}\n' swarm 2>/dev/null | grep -qE "^($1) 0\."; }

# Fails if it has, because the scripts of that package stop all containers and delete /var/lib/swarm.
check_former_package() {
    has_former_package "$1" || return 0
    cat >&2 <<'REFUSAL'
swarmd: this host still has the package `swarm` of release 0.2.0. Nothing was installed.
Do not remove or purge that package first: that would stop the containers or delete the volumes. Instead:
  1. Unless the package `swarmd` is installed, install that of release 0.6.0, which takes over safely.
  2. If `dpkg -l swarm` still lists the former package, run `dpkg --purge swarm`.
  3. Install this release.
See docs/upgrades.md.
REFUSAL
    return 1
}

# END checks

# Whether a release with the feature level $1 needs these checks. Up to 0.6.0, each can replace any earlier one while it runs.
needs_checks() { [ "$1" -gt 15 ]; }

# Exits unless the swarmd in $staging may replace the node's. A prefix that the node does not use is for the command only.
check_archive() {
    level=$(level_of "$staging/bin/swarmd")
    needs_checks "$level" || return 0
    if is_system_wide || { [ -e "$prefix/bin/swarmd" ] && is_in_use; }; then
        check_former_package "$present" && check_jump "$level" || exit
    fi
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
# An archive without programs only adds the files that an installation lacks.
unpack() {
    # On the destination's file system, so that each file is replaced atomically.
    staging=$(mkdir -p "$prefix/" && mktemp -d "$prefix/.swarm.XXXXXX") ||
        fail "cannot write to $prefix: run as root, or pass --prefix ~/.local"
    tar -C "$staging" -xzf -
    if [ -d "$staging/bin" ] || [ "$method" != stdin ]; then
        cause=$("$staging/bin/swarmd" --version 2>&1 && "$staging/bin/swarm" --version 2>&1) ||
            fail "the programs do not run on this machine ($(echo "$cause" | tail -n 1)): use the static programs of a release"
        check_archive
        is_current() { cmp -s "$staging/$1" "$prefix/$1" 2>/dev/null; }
    else
        is_current() { [ -e "$prefix/$1" ]; }
    fi
    sync -f "$staging" 2>/dev/null || sync
    (cd "$staging" && find . -type f ! -path ./bin/swarmd) | while read -r file; do
        is_current "$file" || put "$file"
    done
    ! is_system_wide || copy_settings
    # swarmd comes last, because it marks the installation as complete.
    is_daemon_new=''
    is_current bin/swarmd || is_daemon_new=yes
    [ -z "$is_daemon_new" ] || put bin/swarmd
    # SELinux labels files by the directory in which they were created.
    ! has restorecon || restorecon -R "$prefix/bin" "$prefix/lib/systemd"
    if is_system_wide && has_systemd; then systemctl daemon-reload; fi
}

copy_settings() {
    settings_files | while read -r file copy; do
        # The archive of an earlier release may lack the file.
        if [ -e "$prefix/$file" ] && [ ! -e "$copy" ] && [ ! -L "$copy" ]; then
            mkdir -p "${copy%/*}"
            cp "$prefix/$file" "$copy"
        fi
    done
}

put() {
    mkdir -p "$prefix/${1%/*}"
    mv -f "$staging/$1" "$prefix/$1"
}

install_archive() {
    fetch_verified swarm- "-linux-$(uname -m).tar.gz"
    unpack <"$verified"
    if is_system_wide && has_systemd && [ -n "$is_daemon_new" ] && [ -n "$restart" ]; then
        systemctl try-restart swarmd
    fi
    echo "Installed $("$prefix/bin/swarm" --version) in $prefix."
    case :$PATH: in *":$prefix/bin:"*) ;; *) echo "Add $prefix/bin to your PATH." ;; esac
}

install_package() {
    [ -n "$restart" ] || fail "the package always restarts swarmd: omit --no-restart, and upgrade one node at a time"
    has apt-get || fail "the package needs Debian or Ubuntu: omit --package"
    is_root || fail "installing the package needs root: run as root, or pass --prefix ~/.local"
    [ ! -e /usr/local/bin/swarmd ] || fail "/usr/local/bin/swarmd would hide the package's programs: pass --prefix /usr/local to replace it"
    fetch_verified swarmd_ "_$(dpkg --print-architecture).deb"
    # The package checks this too, but apt may install its dependencies first.
    level=$(dpkg-deb --field "$verified" Feature-Level)
    if needs_checks "${level:-1}"; then check_former_package "$present|config-files" && check_jump "$level" || exit; fi
    # apt reads the file as an unprivileged user.
    chmod 755 "$downloads"
    # Keeps an edited settings file without asking: standard input may be this script.
    DEBIAN_FRONTEND=noninteractive apt-get install -y -o Dpkg::Options::=--force-confold "$verified" </dev/null
    echo "Installed the package ${verified##*/}."
}

# BEGIN removal: deploy/package copies this section into the package's maintainer scripts.

# Stops swarmd and its containers, and removes what they have set up on the host. $1 is the directory of the programs.
stop_node() {
    run_dir=${SWARM_RUN_DIR:-/run/swarm}
    # Stopping swarmd first would announce a restart, and the managers would wait for its tasks.
    "$1/swarmd" --shutdown || true
    if has_systemd && systemctl cat swarmd >/dev/null 2>&1; then
        systemctl disable --now --quiet swarmd || return
    fi
    # Without a running systemd, the unit may be enabled all the same.
    rm -f /etc/systemd/system/*.wants/swarmd.service
    # Without the run directory, swarmd has not run since the boot.
    "$1/swarmd" --down || [ ! -d "$run_dir" ] || return
    if [ -S "$run_dir/swarm.sock" ] && "$1/swarm" --socket "$run_dir/swarm.sock" info >/dev/null 2>&1; then
        echo "swarmd is still running: stop it, and keep its supervisor from restarting it" >&2
        return 1
    fi
    delete_directories /run/swarm
}

# Removes the link that `swarm node add` has made for `docker -H ssh://…`, if it leads to the swarm in the directory $1.
remove_docker_link() {
    program=$(readlink -f "$1/swarm") || return 0
    if [ -L /usr/local/bin/docker ] && [ "$(readlink -f /usr/local/bin/docker)" = "$program" ]; then
        rm /usr/local/bin/docker
    fi
}

# Tells systemd that the units' files have changed or are gone.
reload_units() {
    has_systemd || return 0
    systemctl daemon-reload
    # This unit refuses to stop while its file exists. Without the file, stopping it runs no command.
    if [ "$(systemctl show --value -p LoadState swarmd-shutdown)" = not-found ]; then
        systemctl stop swarmd-shutdown 2>/dev/null || true
        systemctl reset-failed swarmd swarmd-shutdown 2>/dev/null || true
    fi
}

# Deletes directories, each of which may be a link or a mount point. Deletes none if anything is mounted below one.
delete_directories() {
    for dir; do
        # What is mounted below them belongs to others. The mount table has physical paths, with spaces escaped.
        if [ -e "$dir" ] && grep -qF " $(readlink -f "$dir" | sed 's/\\/\\134/g; s/ /\\040/g')/" /proc/self/mountinfo; then
            echo "swarmd: something is still mounted below $dir: unmount it, then try again" >&2
            return 1
        fi
    done
    # BusyBox lacks this option.
    bounded=--one-file-system
    rm "$bounded" -f 2>/dev/null || bounded=-f
    for dir; do
        # Of a link, only the link is removed: its target may hold other files.
        if [ ! -L "$dir" ] && mountpoint -q "$dir"; then
            find "$dir" -mindepth 1 -maxdepth 1 ! -name lost+found -exec rm -rf "$bounded" {} + || return
        else
            rm -rf "$bounded" "$dir" || return
        fi
    done
}

# END removal

# Deletes the images, volumes and settings, and the machine's membership of its swarm.
delete_data() {
    for other in /usr/bin/swarmd /usr/local/bin/swarmd; do
        if [ -e "$other" ]; then
            echo "swarmd: keeping /var/lib/swarm, because $other is installed and may use it" >&2
            return
        fi
    done
    # The kernel lists the socket under the name that it was bound to, which has a suffix.
    if [ -S /run/swarm/swarm.sock ] && grep -qF ' /run/swarm/swarm.sock' /proc/net/unix; then
        echo "swarmd: keeping /var/lib/swarm, because a swarmd is running: uninstall it with its --prefix" >&2
        return 1
    fi
    delete_directories /var/lib/swarm /run/swarm /etc/swarm /etc/systemd/system/swarmd.service.d \
        /etc/systemd/system/swarmd-shutdown.service.d || return
    # Without systemd, `swarm node add` sends the log there.
    rm -f /var/log/swarmd.log
}

# Whether a process runs the swarmd or the shim in $prefix, or what `swarm upgrade` has put in their place.
is_in_use() {
    programs=$(readlink -f "$prefix/bin") || return
    upgrades=$programs/swarmd
    # With another installation, the upgrades are that one's.
    [ -e /usr/bin/swarmd ] || [ -e /usr/local/bin/swarmd ] || upgrades=$(readlink -f "${SWARM_DATA_DIR:-/var/lib/swarm}")/builds/
    for link in /proc/[0-9]*/exe; do
        case $(readlink "$link" 2>/dev/null) in "$programs"/swarmd* | "$programs"/swarm-shim* | "$upgrades"*) return 0 ;; esac
    done
    return 1
}

# Removes the pages that the installed swarm has from the directory $1, which other programs share.
remove_manual() {
    "$prefix/bin/swarm" man "$staging" >/dev/null 2>&1 || return 0
    for page in "$staging"/*.1; do rm -f "$1/${page##*/}.gz" || return; done
}

remove_files() {
    staging=$(mktemp -d) || return
    # In reverse order, so that an interrupted run leaves the programs.
    installed_files | sed '1!G; h; $!d' | while read -r file kind _; do
        if [ "$kind" = manual ]; then
            remove_manual "$prefix/$file" || exit
        else
            rm -f "$prefix/$file" || exit
        fi
        # Only directories that have swarm in their path are ours.
        while file=${file%/*} && [ "${file#*/swarm}" != "$file" ]; do
            rmdir "$prefix/$file" 2>/dev/null || break
        done
    done
}

# Removes the copies of the settings files: with --purge all, and otherwise the unedited ones that are for other programs.
remove_settings() {
    settings_files | while read -r file copy; do
        case $copy in /etc/swarm/*) continue ;; esac
        if [ -n "$purge" ] || cmp -s "$prefix/$file" "$copy"; then rm -f "$copy"; fi
    done
}

uninstall_archive() {
    if is_root && [ -e "$prefix/bin/swarmd" ] && { is_system_wide || is_in_use; }; then
        stop_node "$prefix/bin" ||
            fail "cannot stop the node, so no program was removed: correct the error above, or reboot, and run this again"
    fi
    ! is_root || remove_docker_link "$prefix/bin"
    # The package owns the copies while dpkg knows it.
    if is_system_wide && ! is_package_in_state "$present|config-files"; then remove_settings; fi
    remove_files || fail "cannot remove the files in $prefix: run as root"
    ! is_system_wide || reload_units
}

uninstall_package() {
    action=--remove states=$present
    [ -z "$purge" ] || action=--purge states="$present|config-files"
    is_package_in_state "$states" || return 0
    is_root || fail "removing the package needs root: run as root"
    dpkg "$action" swarmd
}

uninstall() {
    [ -z "$purge" ] || is_root || fail "--purge needs root: run as root"
    result="Found no installation in $prefix: pass --prefix if it is elsewhere."
    if [ -e "$prefix/bin/swarm" ] || [ -e "$prefix/bin/swarmd" ] || [ "$method" = package ] || is_package_installed || [ -n "$purge" ]; then
        result="Uninstalled swarm."
    fi
    [ "$method" = package ] || uninstall_archive
    [ "$method" = archive ] || uninstall_package
    [ -z "$purge" ] || delete_data || exit
    echo "$result"
    [ -n "$purge" ] || [ ! -d /var/lib/swarm ] || ! is_system_wide ||
        echo "The data in /var/lib/swarm and the settings in /etc/swarm are kept: add --purge to delete them."
}

main() {
    parse_arguments "$@"
    [ "$(uname -s)" = Linux ] || fail "a release has programs only for Linux: build the command with \`cargo install --locked --git URL swarm\`"
    umask 022
    downloads='' staging=''
    trap 'rm -rf ${downloads:+"$downloads"} ${staging:+"$staging"}' EXIT
    trap 'exit 1' HUP INT TERM
    if [ -n "$uninstall" ]; then
        # Standard input may be this script.
        uninstall </dev/null
        return
    fi
    if [ -z "$method" ] && { is_package_installed || has_former_package "$present"; }; then method=package; fi
    case $method in
    stdin) unpack ;;
    package) install_package ;;
    *) install_archive ;;
    esac
}

{ main "$@"; }
