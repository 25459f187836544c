-- Reports on the Plone sites in an SQLite mirror. See docs/guide/sql.md.
--
--     sqlite3 -readonly site.sqlite '.read reports.sql' 'SELECT * FROM plone_items'
--
-- Everything here is temporary, so the mirror's file is only read. The reports show the mirror as it was when this
-- file was read. They depend on private attributes of Plone. A reference to content may lack its class, which is
-- why its oid is read with `coalesce`.

BEGIN;

DROP TABLE IF EXISTS temp.plone_entries;
DROP TABLE IF EXISTS temp.plone_paths;
DROP TABLE IF EXISTS temp.plone_histories;
DROP TABLE IF EXISTS temp.plone_owners;
DROP TABLE IF EXISTS temp.plone_items;
DROP TABLE IF EXISTS temp.plone_space;
DROP TABLE IF EXISTS temp.plone_broken_links;
DROP TABLE IF EXISTS temp.plone_broken_relations;

-- ---- Intermediate tables ----------------------------------------------------------------------------------------

-- The items of the BTrees that the reports need, whichever bucket holds them. `value` is JSON.
CREATE TEMP TABLE plone_entries (tree TEXT, key, value TEXT, PRIMARY KEY (tree, key)) WITHOUT ROWID;
INSERT OR IGNORE INTO plone_entries
WITH RECURSIVE
catalogs AS MATERIALIZED (SELECT state FROM objects WHERE class = 'Products.ZCatalog.Catalog.Catalog'),
trees(oid) AS (
  SELECT state->>'$._tree."@ref"[0]' FROM objects WHERE instr(state, '"_tree":')
  UNION SELECT state->>'$.uids."@ref"[0]' FROM catalogs
  UNION SELECT states.state->>'$._unindex."@ref"[0]'
    FROM catalogs CROSS JOIN objects AS states ON oid = catalogs.state->>'$.indexes.review_state."@ref"[0]'
  UNION SELECT state->>'$.refs."@ref"[0]' FROM objects WHERE class = 'five.intid.intid.IntIds'
  UNION SELECT state->>'$._storage."@ref"[0]' FROM objects
    WHERE class = 'Products.CMFEditions.ZVCStorageTool.ShadowStorage'
  UNION SELECT state->>'$._full."@ref"[0]' FROM objects
    WHERE class = 'Products.CMFEditions.ZVCStorageTool.ShadowHistory'
  UNION SELECT state->>'$._histories."@ref"[0]' FROM objects
    WHERE class = 'Products.ZopeVersionControl.ZopeRepository.ZopeRepository'
),
nodes(tree, oid) AS (
  SELECT oid, oid FROM trees
  UNION
  SELECT tree, child.value->>'$."@ref"[0]'
  FROM nodes CROSS JOIN objects USING (oid), json_each(state, '$."@children"') AS child
  WHERE child.key % 2 = 0  -- the other items are keys
)
SELECT tree, item.value->>0, item.value->1
FROM nodes CROSS JOIN objects USING (oid), json_each(state, '$."@kv"') AS item;

-- Everything that has a path in Zope. A folder keeps its children in a BTree, or in attributes that `_objects` names.
CREATE TEMP TABLE plone_paths (oid TEXT PRIMARY KEY, path TEXT, parent TEXT, site TEXT, type TEXT) WITHOUT ROWID;
INSERT OR IGNORE INTO plone_paths
WITH RECURSIVE found(oid, path, parent, site, depth) AS (
  SELECT oid, '', NULL, NULL, 0 FROM objects WHERE class = 'OFS.Application.Application'
  UNION ALL
  SELECT coalesce(value->>'$."@ref"[0]', value->>'@ref'), path || '/' || key, oid,
    iif(class LIKE '%PloneSite', oid, site), depth + 1
  FROM found CROSS JOIN objects USING (oid) CROSS JOIN plone_entries ON tree = state->>'$._tree."@ref"[0]'
  WHERE depth < 100  -- ends a cycle in a corrupt site
  UNION ALL
  SELECT coalesce(child.value->>'$."@ref"[0]', child.value->>'@ref'), found.path || '/' || child.key, oid,
    iif(class LIKE '%PloneSite', oid, site), depth + 1
  FROM found CROSS JOIN objects USING (oid), json_each(state) AS child
  WHERE depth < 100 AND state->>'$._objects."@t"[0]' IS NOT NULL AND child.type = 'object'
    AND child.key IN (SELECT value->>'id' FROM json_each(state, '$._objects."@t"'))
)
SELECT oid, coalesce(nullif(path, ''), '/'), parent, iif(class LIKE '%PloneSite', oid, site),
  iif(class LIKE '%PloneSite', 'Plone Site', iif(site IS NULL, NULL, state->>'portal_type'))
FROM found CROSS JOIN objects USING (oid);
CREATE INDEX temp.plone_paths_path ON plone_paths (site, path);

-- The last saved version of each item, and the objects that hold all its versions.
CREATE TEMP TABLE plone_histories (oid TEXT PRIMARY KEY, shadow TEXT, history TEXT, version TEXT) WITHOUT ROWID;
INSERT OR IGNORE INTO plone_histories
WITH storages AS MATERIALIZED (
  SELECT site.oid AS site, shadows.state->>'$._storage."@ref"[0]' AS shadows,
    repository.state->>'$._histories."@ref"[0]' AS histories
  FROM plone_paths AS site
  CROSS JOIN plone_paths AS location ON location.site = site.oid AND location.path = site.path || '/portal_historiesstorage'
  CROSS JOIN objects AS tool ON tool.oid = location.oid
  CROSS JOIN objects AS shadows ON shadows.oid = tool.state->>'$._shadowStorage."@ref"[0]'
  CROSS JOIN objects AS repository ON repository.oid = tool.state->>'$.zvc_repo."@ref"[0]'
  WHERE site.oid = site.site
)
SELECT item.oid, shadow.oid, history.value->>'$."@ref"[0]', version.value
FROM storages
CROSS JOIN plone_paths AS item USING (site)
CROSS JOIN objects AS content ON content.oid = item.oid
CROSS JOIN objects AS uid ON uid.oid = content.state->>'$.cmf_uid."@ref"[0]'
CROSS JOIN plone_entries AS entry ON entry.tree = shadows AND entry.key = uid.state->>'_uid'
CROSS JOIN objects AS shadow ON shadow.oid = entry.value->>'$."@ref"[0]'
CROSS JOIN plone_entries AS version
  ON version.tree = shadow.state->>'$._full."@ref"[0]' AND version.key = shadow.state->>'$._available[#-1]'
LEFT JOIN objects AS info ON info.oid = version.value->>'$.vc_info."@ref"[0]'
LEFT JOIN plone_entries AS history ON history.tree = histories AND history.key = info.state->>'history_id';

-- ---- plone_items: each item, with its state in the catalog, and the editor and time of its last version ---------

CREATE TEMP TABLE plone_items AS
WITH catalogs AS MATERIALIZED (
  SELECT site.oid AS site, catalog.state->>'$.uids."@ref"[0]' AS ids,
    states.state->>'$._unindex."@ref"[0]' AS states
  FROM plone_paths AS site
  CROSS JOIN plone_paths AS location ON location.site = site.oid AND location.path = site.path || '/portal_catalog'
  CROSS JOIN objects AS tool ON tool.oid = location.oid
  CROSS JOIN objects AS catalog ON catalog.oid = tool.state->>'$._catalog."@ref"[0]'
  CROSS JOIN objects AS states ON states.oid = catalog.state->>'$.indexes.review_state."@ref"[0]'
  WHERE site.oid = site.site
)
SELECT item.path, item.type, indexed.value->>'$' AS review_state,
  version->>'$.metadata.sys_metadata.principal' AS editor,
  datetime(version->>'$.metadata.sys_metadata.timestamp', 'unixepoch') AS edited,
  state->>'$."_plone.uuid"' AS uid, item.oid, item.site
FROM plone_paths AS item
CROSS JOIN objects USING (oid)
LEFT JOIN plone_histories USING (oid)
LEFT JOIN catalogs USING (site)
LEFT JOIN plone_entries AS id ON id.tree = catalogs.ids AND id.key = item.path
LEFT JOIN plone_entries AS indexed ON indexed.tree = catalogs.states AND indexed.key = id.value->>'$'
WHERE item.type IS NOT NULL;
CREATE INDEX temp.plone_items_uid ON plone_items (site, uid);

-- ---- plone_owners: the path that each object belongs to, as 'content', 'versions' or 'tool' ---------------------

-- Each object has one owner, so that no byte counts twice. First come the objects at which every walk stops.
CREATE TEMP TABLE plone_owners (oid TEXT PRIMARY KEY, path TEXT, kind TEXT, owner TEXT) WITHOUT ROWID;
INSERT INTO plone_owners SELECT oid, path, iif(type IS NULL, 'tool', 'content'), oid FROM plone_paths;

INSERT OR IGNORE INTO plone_owners
SELECT shadow, path, 'versions', oid FROM plone_histories CROSS JOIN plone_paths USING (oid)
UNION ALL
SELECT history, path, 'versions', oid FROM plone_histories CROSS JOIN plone_paths USING (oid);

INSERT OR IGNORE INTO plone_owners
SELECT entry.value->>'$."@ref"[0]', location.path || '/Indexes/' || entry.key, 'tool', location.oid
FROM plone_paths AS location
CROSS JOIN objects AS tool USING (oid)
CROSS JOIN objects AS catalog ON catalog.oid = tool.state->>'$._catalog."@ref"[0]'
CROSS JOIN json_each(catalog.state, '$.indexes') AS entry
WHERE location.type IS NULL AND entry.type = 'object';

-- A site's utilities, such as its intids, lead to parts of all items.
INSERT OR IGNORE INTO plone_owners
WITH registries AS MATERIALIZED (
  SELECT state->>'$._components."@ref"[0]' AS oid, path || '/++etc++site' AS path, oid AS owner
  FROM plone_paths CROSS JOIN objects USING (oid) WHERE oid = site
)
SELECT oid, path, 'tool', owner FROM registries
UNION ALL
SELECT target, path || '/' || utility.class, 'tool', owner
FROM registries
CROSS JOIN objects AS registry USING (oid)
CROSS JOIN refs ON source = registry.state->>'$._utility_registrations."@ref"[0]'
CROSS JOIN objects AS utility ON utility.oid = target
UNION ALL
SELECT target, path, 'tool', owner FROM registries CROSS JOIN refs ON source = oid;

-- An object that several of them lead to belongs to the content, or else to its versions, or else to a tool.
INSERT OR IGNORE INTO plone_owners
WITH RECURSIVE walk AS (
  SELECT * FROM plone_owners WHERE kind = 'content'
  UNION
  SELECT target, path, kind, owner FROM walk CROSS JOIN refs ON source = oid
  WHERE target NOT IN (SELECT oid FROM plone_owners)
)
SELECT * FROM walk ORDER BY oid, path;

INSERT OR IGNORE INTO plone_owners
WITH RECURSIVE walk AS (
  SELECT * FROM plone_owners WHERE kind = 'versions'
  UNION
  SELECT target, path, kind, owner FROM walk CROSS JOIN refs ON source = oid
  WHERE target NOT IN (SELECT oid FROM plone_owners)
)
SELECT * FROM walk ORDER BY oid, path;

INSERT OR IGNORE INTO plone_owners
WITH RECURSIVE walk AS (
  SELECT * FROM plone_owners WHERE kind = 'tool'
  UNION
  SELECT target, path, kind, owner FROM walk CROSS JOIN refs ON source = oid
  WHERE target NOT IN (SELECT oid FROM plone_owners)
)
SELECT * FROM walk ORDER BY oid, path;

-- ---- plone_space: the bytes of each path's current records and blobs, without its children's --------------------

CREATE TEMP TABLE plone_space AS
SELECT path, kind, sum(size) AS size, coalesce(sum(blob_size), 0) AS blob_size
FROM plone_owners CROSS JOIN objects USING (oid)
GROUP BY path, kind;

-- ---- plone_broken_links: links in an item's text, blocks or URL, to a UID that no item of its site has ----------

CREATE TEMP TABLE plone_broken_links AS
WITH RECURSIVE
tails(owner, tail, is_link) AS (
  SELECT owner, state, FALSE FROM plone_owners CROSS JOIN objects USING (oid)
  WHERE kind = 'content' AND instr(state, 'resolveuid/')
  UNION ALL
  SELECT owner, substr(tail, instr(tail, 'resolveuid/') + length('resolveuid/')), TRUE
  FROM tails WHERE instr(tail, 'resolveuid/')
),
starts AS MATERIALIZED (SELECT owner, substr(tail, 1, 64) AS start FROM tails WHERE is_link),
links AS (
  SELECT owner, substr(start, 1, length(start) - length(ltrim(lower(start), '0123456789abcdefghijklmnopqrstuvwxyz-_'))) AS uid
  FROM starts
)
SELECT DISTINCT path, uid FROM links CROSS JOIN plone_paths AS item ON item.oid = owner
WHERE uid != '' AND NOT EXISTS (SELECT 1 FROM plone_items WHERE site = item.site AND uid = links.uid);

-- ---- plone_broken_relations: values of an item's relation fields whose target is gone ---------------------------

CREATE TEMP TABLE plone_broken_relations AS
WITH intids AS MATERIALIZED (
  SELECT owner AS site, state->>'$.refs."@ref"[0]' AS tree FROM objects CROSS JOIN plone_owners USING (oid)
  WHERE class = 'five.intid.intid.IntIds'
)
SELECT item.path, state->>'from_attribute' AS field, state->>'_broken_to_path' AS target
FROM objects AS relation
CROSS JOIN plone_owners USING (oid)
CROSS JOIN plone_paths AS item ON item.oid = owner
WHERE class = 'z3c.relationfield.relation.RelationValue' AND kind = 'content' AND NOT EXISTS (
  SELECT 1 FROM intids
  CROSS JOIN plone_entries AS entry ON entry.tree = intids.tree AND entry.key = relation.state->>'to_id'
  CROSS JOIN plone_paths AS target
    ON target.oid = coalesce(value->>'$."@s".object."@ref"[0]', value->>'$."@s".object."@ref"')
  WHERE intids.site = item.site
);

COMMIT;
