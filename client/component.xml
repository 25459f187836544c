<component>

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
        commas, or repeat the key. The other nodes are discovered automatically. Exactly one of server,
        directory and uri is required.
      </description>
    </multikey>

    <key name="directory" datatype="string" required="no">
      <description>
        The directory of an embedded database, instead of server. Several processes can share the directory unless
        exclusive is on. Requires raftstorage[node].
      </description>
    </key>

    <key name="uri" datatype="string" required="no">
      <description>
        The database in any form that RAFTSTORAGE_URI accepts, instead of server or directory. The URI's parameters
        override the section's keys. A backup:LOCATION opens read-only, and uses only the keys blob-dir and storage.
      </description>
    </key>

    <!-- Generated from client/options.py by `python -m docs.generate`. Described in client-options.md. -->
    <key name="storage" datatype="string"/>
    <key name="read-only" datatype="raftstorage.proto.util.text.parse_boolean"/>
    <key name="wait" datatype="raftstorage.proto.util.text.parse_boolean"/>
    <key name="wait-timeout" datatype="raftstorage.proto.util.text.parse_duration"/>
    <key name="commit-timeout" datatype="raftstorage.proto.util.text.parse_duration"/>
    <key name="slow-threshold" datatype="raftstorage.proto.util.text.parse_duration"/>
    <key name="consistency" datatype="raftstorage.client.options.parse_consistency"/>
    <key name="commit-first" datatype="raftstorage.proto.util.text.parse_boolean"/>
    <key name="reservations" datatype="raftstorage.proto.util.text.parse_boolean"/>
    <key name="pack-gc" datatype="raftstorage.proto.util.text.parse_boolean"/>
    <key name="cache-size" datatype="raftstorage.proto.util.text.parse_size"/>
    <key name="cache-path" datatype="string"/>
    <key name="read-ahead" datatype="raftstorage.client.options.parse_count"/>
    <key name="warm-start" datatype="raftstorage.proto.util.text.parse_boolean"/>
    <key name="zone" datatype="string"/>
    <key name="blob-dir" datatype="string"/>
    <key name="shared-blob-dir" datatype="raftstorage.proto.util.text.parse_boolean"/>
    <key name="blob-cache-size" datatype="raftstorage.proto.util.text.parse_size"/>
    <key name="blob-cache-size-check" datatype="raftstorage.proto.util.text.parse_percent"/>
    <key name="max-record-bytes" datatype="raftstorage.proto.util.text.parse_size"/>
    <key name="max-transaction-bytes" datatype="raftstorage.proto.util.text.parse_size"/>
    <key name="blob-store" datatype="string"/>
    <key name="exclusive" datatype="raftstorage.proto.util.text.parse_boolean"/>
    <key name="tls" datatype="string"/>
    <key name="token-file" datatype="string"/>
    <key name="other-site" datatype="raftstorage.client.options.parse_servers"/>
    <key name="other-site-tls" datatype="string"/>
    <key name="name" datatype="string"/>
    <key name="metrics-address" datatype="raftstorage.client.options.parse_listen_address"/>
    <!-- End of the generated keys. -->

    <section type="raftstorage.ssl" name="*" attribute="ssl" required="no">
      <description>
        An alternative to tls in ZEO's format, with a separate key for each file.
      </description>
    </section>

    <multikey name="+" attribute="others" datatype="string" required="no">
      <description>
        Keys of the zeoclient, clientstorage, relstorage and filestorage sections are accepted, so that an existing
        section works after changing its type and addresses. Keys that have no equivalent are logged when the
        storage is opened.
      </description>
    </multikey>

  </sectiontype>

</component>
