CREATE TABLE leases_v1 (
    consumer text NOT NULL,
    stream text NOT NULL,
    shard text NOT NULL,
    format integer NOT NULL,
    owner text,
    epoch bigint NOT NULL,
    counter bigint NOT NULL,
    checkpoint text,
    parents text[] NOT NULL,
    stream_created bigint,
    wanted_by text,
    ttl_millis bigint,
    quiet text,
    weight bigint,
    CONSTRAINT leases_v1_check CHECK (((format <> 1) OR (checkpoint ~ '^(since -?[0-9]+|at [0-9]+|after [0-9]+ [0-9]+|SHARD_END)$'::text))),
    CONSTRAINT leases_v1_counter_check CHECK ((counter >= 0)),
    CONSTRAINT leases_v1_epoch_check CHECK ((epoch >= 0)),
    CONSTRAINT leases_v1_ttl_millis_check CHECK ((ttl_millis >= 0)),
    CONSTRAINT leases_v1_weight_check CHECK ((weight >= 0))
);
INSERT INTO leases_v1 (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('default', 'stream', 'after', 1, 'one', 1, 3, 'after 49590338271490256608559692538361571095921575989136588898 7', '{at,end}', 1700000000123, 'two', 12345, 'quiet/1 1 1767225600000 after 49', 70000);
INSERT INTO leases_v1 (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('default', 'stream', 'at', 1, NULL, 1, 3, 'at 49590338271490256608559692538361571095921575989136588898', '{}', NULL, NULL, NULL, NULL, NULL);
INSERT INTO leases_v1 (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('default', 'stream', 'end', 1, NULL, 1, 3, 'SHARD_END', '{}', NULL, NULL, NULL, NULL, NULL);
INSERT INTO leases_v1 (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('default', 'stream', 'none', 1, NULL, 1, 3, NULL, '{}', NULL, NULL, NULL, NULL, NULL);
INSERT INTO leases_v1 (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('default', 'stream', 'since', 1, NULL, 1, 3, 'since 1700000000456', '{}', NULL, NULL, NULL, NULL, NULL);
ALTER TABLE ONLY leases_v1
    ADD CONSTRAINT leases_v1_pkey PRIMARY KEY (consumer, stream, shard);
