# The settings and commands of a node on one Docker host. Load them with `. /srv/raft/settings.sh`, also after each edit.

# The site's stack, as `docker stack ls` names it.
export STACK=www-example-com
# The backup's location, and the node's volume. A restore needs a new one of each.
export BACKUP=s3://BUCKET/site-1
export VOLUME=raft-1
# The node's image. An upgrade needs a new tag.
export IMAGE=localhost/raftstorage:1
# The number in the names of the certificates' secrets. A renewal needs a new number.
export CERTS=1

# Runs the command in a container, with the operator's certificate, the backup's key and the store's credentials.
# While no container uses nw-raft, Swarm removes it from the host whenever a task ends, and `docker run` can then fail.
# A command that needs no node avoids the failure with RAFT_NETWORK=bridge.
raftstorage() {
    if [ -t 0 ] && [ -t 1 ]; then raft_terminal=-it; else raft_terminal=; fi
    docker run --rm $raft_terminal --network "${RAFT_NETWORK:-nw-raft}" \
        -v "$VOLUME:/data" -v /srv/raft:/srv/raft -w /srv/raft \
        --env-file /srv/raft/store.env -e RAFTSTORAGE_BACKUP_KEY_FILE=/srv/raft/backup.key \
        -e RAFTSTORAGE_URI=raft:7441 -e RAFTSTORAGE_TLS=/srv/raft/certs/operator \
        --entrypoint raftstorage "$IMAGE" "$@"
}

# Prints the ids of a service's running containers.
list_containers() {
    docker ps -q --filter "label=com.docker.swarm.service.name=$1"
}

# Stops a service, and waits until its containers have exited. Until then, a backend can still commit.
stop_service() {
    docker service scale --detach "$1=0" || return
    while [ -n "$(list_containers "$1")" ]; do sleep 1; done
}

# Starts or restarts the node, and waits until it accepts commits. Its first backup can take much longer.
deploy_node() {
    docker image inspect "$IMAGE" >/dev/null || return
    if docker service inspect raft_raft >/dev/null 2>&1; then stop_service raft_raft || return; fi
    docker stack deploy --resolve-image never -c /srv/raft/node.yml raft || return
    until raftstorage status; do sleep 5; done
}
