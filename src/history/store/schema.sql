-- The same statements create the tables of both engines. A released migration never changes.
CREATE TABLE records (
    seq {sequence},
    session {text} NOT NULL,
    kind BIGINT NOT NULL,
    key {text} NOT NULL,
    version BIGINT NOT NULL,
    project {text} NOT NULL,
    region {text} NOT NULL,
    name {text} NOT NULL,
    at BIGINT NOT NULL,
    ended_at BIGINT,
    bytes_in BIGINT NOT NULL,
    bytes_out BIGINT NOT NULL,
    body {bytes} NOT NULL,
    detail {bytes} NOT NULL,
    UNIQUE (session, kind, key)
);
CREATE INDEX records_by_end ON records (kind, ended_at);
CREATE INDEX sessions_by_start ON records (project, at, session, ended_at) WHERE kind = 1;
CREATE INDEX sessions_by_room ON records (project, name) WHERE kind = 1;
CREATE INDEX stays_by_identity ON records (project, name) WHERE kind = 2;
CREATE INDEX stays_by_sid ON records (key) WHERE kind = 2;
CREATE INDEX meters_by_project ON records (project, ended_at) WHERE kind = 7;
CREATE INDEX usage_by_project ON records (project, at) WHERE kind = 8;

-- How far this store has the rows of each other store. The local store's own id has the position -1.
CREATE TABLE cursors (
    source {text} NOT NULL PRIMARY KEY,
    seq BIGINT NOT NULL
);

-- The erasures that this store has carried out.
CREATE TABLE erasures (
    id {text} NOT NULL PRIMARY KEY
);
