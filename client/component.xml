<component prefix="raftstorage.client.config.options">

  <import package="ZODB"/>

  <abstracttype name="raftstorage.ssl">
    <description>
      A ZEO-style ssl section. To use it, write %import raftstorage.client.ssl instead of %import
      raftstorage.client.
    </description>
  </abstracttype>

  <sectiontype name="raftstorage" datatype="raftstorage.client.config.section.RaftStorageSection"
               implements="ZODB.storage">
    <description>
      A client of a RaftStorage cluster, or an embedded database in a local directory.
    </description>

    <multikey name="server" attribute="server" datatype="string" required="no">
      <description>
        Addresses (host:port) of one or more nodes of the cluster. Separate several addresses with spaces or
        commas, or repeat the key. The other nodes are discovered automatically. Exactly one of server and
        directory is required.
      </description>
    </multikey>

    <key name="directory" datatype="string" required="no">
      <description>
        The directory of an embedded database, instead of server. Several processes can share the directory unless
        exclusive is on. Requires raftstorage[node].
      </description>
    </key>

    <key name="storage" datatype="raftstorage.proto.addresses.FallbackName" required="no">
      <description>
        The name of the database in the cluster, as in ZEO. Defaults to 1, the default database. While the cluster
        has no named databases, any name opens the default database, with a warning.
      </description>
    </key>

    <key name="name" required="no">
      <description>
        The storage's name in logs and metrics. Defaults to the section's name, or else to the server addresses.
      </description>
    </key>

    <key name="read-only" datatype=".parse_boolean" required="no">
      <description>
        Reject writes with ReadOnlyError. Off by default.
      </description>
    </key>

    <key name="wait" datatype=".parse_boolean" required="no">
      <description>
        If on, opening the storage waits up to wait-timeout for a node to respond. If off, the storage connects in
        the background, and a request raises ClientDisconnected if there is still no connection after wait-timeout.
        On by default.
      </description>
    </key>

    <key name="wait-timeout" datatype=".parse_duration" required="no">
      <description>
        How long opening the storage, or any later request, waits for a usable node before raising
        ClientDisconnected. A number of seconds, or a duration such as 500ms or 5m. Defaults to 30s.
      </description>
    </key>

    <key name="commit-timeout" datatype=".parse_duration" required="no">
      <description>
        How long to keep trying to learn the outcome of a commit, across failovers, before raising
        CommitOutcomeUnknown. Defaults to 60s.
      </description>
    </key>

    <key name="commit-first" datatype=".parse_boolean" required="no">
      <description>
        If on, the storage commits before the transaction's other resources, such as outgoing mail. If transactions
        change several databases, use the same value for all storages in all processes.
      </description>
    </key>

    <key name="consistency" datatype=".parse_consistency" required="no">
      <description>
        Which commits a new transaction sees. snapshot: the commits that this client has been notified of.
        linearizable: every commit acknowledged before the transaction began, which takes a request to the cluster,
        like ZEO's server-sync. latest: like linearizable, but falls back to snapshot if no leader is elected
        within 3 to 15 seconds. Defaults to snapshot for a cluster and to latest for an embedded database.
      </description>
    </key>

    <key name="cache-size" datatype=".parse_size" required="no">
      <description>
        The size of the client's record cache, in bytes or with the suffix KB, MB or GB. 0 disables the cache.
      </description>
    </key>

    <key name="cache-path" datatype="string" required="no">
      <description>
        A file in which the record cache is persisted across restarts.
      </description>
    </key>

    <key name="reservations" datatype=".parse_boolean" required="no">
      <description>
        After a conflict, make the retry reserve its objects and wait for its turn. On by default.
      </description>
    </key>

    <key name="read-ahead" datatype=".parse_count" required="no">
      <description>
        The maximum number of objects to prefetch when the client can predict the next loads. 0 disables
        read-ahead. The default, 1000, is also the maximum.
      </description>
    </key>

    <key name="warm-start" datatype=".parse_boolean" required="no">
      <description>
        Whether to fetch the objects that the database's other clients use most, in the background after opening.
        The default is on.
      </description>
    </key>

    <key name="zone" datatype="string" required="no">
      <description>
        The zone in which this process runs, matching the nodes' --zone option. The client reads from nodes in that
        zone while any is available.
      </description>
    </key>

    <key name="blob-dir" datatype="string" required="no">
      <description>
        The directory for blob files. Blobs are supported only if this is set.
      </description>
    </key>

    <key name="blob-cache-size" datatype=".parse_size" required="no">
      <description>
        The approximate size limit of blob-dir, in bytes or with the suffix KB, MB or GB. Unlimited by default.
      </description>
    </key>

    <key name="blob-cache-size-check" datatype=".parse_percent" required="no">
      <description>
        Scan blob-dir for files to evict whenever this percentage of blob-cache-size has been added.
      </description>
    </key>

    <key name="shared-blob-dir" datatype=".parse_boolean" required="no">
      <description>
        If on, blob-dir uses FileStorage's layout, can be shared by several clients, and its files are never
        evicted.
      </description>
    </key>

    <key name="pack-gc" datatype=".parse_boolean" required="no">
      <description>
        Whether a pack also removes unreachable objects. On by default, unless other databases may refer to this
        database's objects: either another database already has, or several databases are opened together, as with
        Zope mount points.
      </description>
    </key>

    <key name="tls" datatype="string" required="no">
      <description>
        A directory that contains ca.crt and the client's tls.crt and tls.key. The certificate determines the
        client's role. The files are reloaded when they change. Defaults to the environment variable
        RAFTSTORAGE_TLS.
      </description>
    </key>

    <section type="raftstorage.ssl" name="*" attribute="ssl" required="no">
      <description>
        An alternative to tls in ZEO's format, with a separate key for each file.
      </description>
    </section>

    <key name="other-site" datatype="string" required="no">
      <description>
        Addresses of the other site: the secondary site of this cluster, or its primary site. The storage switches
        to that site when the site is promoted. The database has the same name there, unless the addresses end in
        /NAME.
      </description>
    </key>

    <key name="other-site-tls" datatype="string" required="no">
      <description>
        The certificate directory for other-site, if that site uses a different CA.
      </description>
    </key>

    <key name="token-file" datatype="string" required="no">
      <description>
        A file that contains the client's token, for a client without a certificate. The tls directory then needs
        only ca.crt.
      </description>
    </key>

    <key name="max-record-bytes" datatype=".parse_size" required="no">
      <description>
        Only with directory: the maximum size of a record, in bytes or with the suffix KB, MB or GB. Defaults to
        128MB, and can be at most 448MB.
      </description>
    </key>

    <key name="max-transaction-bytes" datatype=".parse_size" required="no">
      <description>
        Only with directory: the maximum size of a transaction, excluding blobs, in bytes or with the suffix KB, MB
        or GB. Defaults to 4GB, and can be at most 16GB.
      </description>
    </key>

    <key name="blob-store" datatype="string" required="no">
      <description>
        Only with directory: the directory or bucket URL from which offloaded blobs are read. Defaults to the
        environment variable RAFTSTORAGE_BLOB_STORE.
      </description>
    </key>

    <key name="exclusive" datatype=".parse_boolean" required="no">
      <description>
        Only with directory: if on, no other process can use the database, except for raftstorage commands. If off,
        any number of processes can share it.
      </description>
    </key>

    <multikey name="+" attribute="others" datatype="string" required="no">
      <description>
        Keys of the zeoclient, clientstorage, relstorage and filestorage sections are accepted, so that an existing
        section works after changing its type and addresses. Keys that have no equivalent are logged when the
        storage is opened.
      </description>
    </multikey>

  </sectiontype>

</component>
