# Mocks of ssh and systemd, for `local.py`. Each machine is a directory in $MACHINES, which is also its home directory.
# Needs $PROGRAMS, $SFTP_SERVER, $EXEC_START, $HAS_ADDRESSES, and the ports of the nodes in $PORTS.

ssh() (
    export HOST=${1#*@}
    export HOME=$MACHINES/$HOST
    shift
    cd "$HOME"
    unset "${!RAFTSTORAGE_@}"
    eval "$(localize "$*")"
)
localize() { sed -E "s#/opt/raftstorage/bin#$PROGRAMS#g; s#/(etc|var/lib)/raftstorage#$HOME&#g" <<<"$1"; }
scp() {
    local target=${*: -1}
    target=${target#*@}
    command scp -D "$SFTP_SERVER" "${@:1:$#-1}" "localhost:$MACHINES/${target/://}" || exit
}
openssl() {
    local ports=($PORTS) id=${3//[^0-9:]/}
    [ "$1" != s_client ] || [ -n "$HAS_ADDRESSES" ] || set -- "$1" "$2" "localhost:${ports[${id%:*} - 1]}"
    command openssl "$@"
}
chown() { :; }
sleep() { command sleep 0.2; }
runuser() { "${@:4}"; }
systemd-run() (
    while [[ $1 = -* ]]; do
        case $1 in
            -E) export "$2" && shift ;;
            -p) [[ $2 != EnvironmentFile=* ]] || { set -a && . "${2#*=}"; } || exit; shift ;;
            --uid) shift ;;
        esac
        shift
    done
    if command -v fork-module >/dev/null; then    # see `install_forking_command`
        [ "$1" != "$PROGRAMS/raftstorage" ] || set -- fork-module raftstorage "${@:2}"
        [ "$1 $2" != "$PROGRAMS/python -m" ] || set -- fork-module "${@:3}"
    fi
    RAFTSTORAGE_NODE_DIR=$HOME/var/lib/raftstorage/node "$@"
)
systemctl() {
    local id=${*: -1} ports=($PORTS)
    id=${id#*@}
    case $1 in
        enable) return 0 ;;
        cat) echo "ExecStart=$EXEC_START" && if [ -e drop-in.conf ]; then cat drop-in.conf; fi; return ;;
        kill) SIGNAL=$3 systemctl restart "$4"; return ;;    # systemd restarts a node that was killed
        stop | disable | restart) ;;
        *) echo "the mock of systemctl does not support $1" >&2 && return 1 ;;
    esac
    # The node holds the lock until it exits.
    flock -n lock true || { kill -"${SIGNAL:-TERM}" "$(cat pid)" && flock lock true; }
    [ "$1" = restart ] || return 0
    local address=127.0.0.1:${ports[id - 1]}
    [ -z "$HAS_ADDRESSES" ] || address=$HOST:7441
    {
        flock 9
        setsid $(localize "${EXEC_START//%i/$id}") --dir "$HOME/var/lib/raftstorage/node" \
            --listen "$address" --metrics "127.0.0.1:${ports[-id]}" </dev/null >>"../$HOST.log" 2>&1 &
        echo $! >pid
    } 9>lock
}
