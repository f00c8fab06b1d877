CREATE TABLE public.leases (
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
    CONSTRAINT leases_check CHECK (((format <> 1) OR (checkpoint ~ '^(since -?[0-9]+|at [0-9]+|after [0-9]+ [0-9]+|SHARD_END)$'::text))),
    CONSTRAINT leases_counter_check CHECK ((counter >= 0)),
    CONSTRAINT leases_epoch_check CHECK ((epoch >= 0)),
    CONSTRAINT leases_ttl_millis_check CHECK ((ttl_millis >= 0)),
    CONSTRAINT leases_weight_check CHECK ((weight >= 0))
);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('began', 'stream', 'shardId-000000000000', 1, NULL, 1, 4, 'after 49590338271490256608559692538361571095921575989136580006 0', '{}', 1767225600000, NULL, 10000, 'began/1 1767226499000', NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('records', 'stream', 'shardId-000000000001', 1, NULL, 1, 4, 'at 49590338271490256608559692538361571095921575989136580011', '{}', 1767225600000, NULL, 10000, 'acks/1 1 b:7f7e62a4c7bd,D:64509b7a0022 0 7786d8010c44', NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('records', 'stream', 'shardId-000000000000', 1, NULL, 1, 4, 'after 49590338271490256608559692538361571095921575989136580001 0', '{}', 1767225600000, NULL, 10000, 'acks/1 1 b:ea15b7c9976d,CbB:b086228270f9 0 6b857c04e875', NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('user-records', 'stream', 'shardId-000000000001', 1, NULL, 1, 4, 'at 49590338271490256608559692538361571095921575989136580011', '{}', 1767225600000, NULL, 10000, 'acks/1 1 b:7f7e62a4c7bd,D:64509b7a0022 0 9a63eb0f65e0', NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('user-records', 'stream', 'shardId-000000000000', 1, NULL, 1, 4, 'after 49590338271490256608559692538361571095921575989136580001 0', '{}', 1767225600000, NULL, 10000, 'acks/1 1 b:ea15b7c9976d,CbB:b086228270f9 0 64a3a286f20d', NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('parts', 'packed', 'shardId-000000000001', 1, NULL, 1, 2, 'since 0', '{}', 1767225600000, NULL, 10000, NULL, NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('parts', 'packed', 'shardId-000000000000', 1, NULL, 1, 4, 'after 49590338271490256608559692538361571095921575989136500001 1', '{}', 1767225600000, NULL, 10000, 'acks/1 1 b:c1e538cf21c5,HbDbNbB:3d42eebf4b83 0 31f36c9dd28e', NULL);
ALTER TABLE ONLY public.leases
    ADD CONSTRAINT leases_pkey PRIMARY KEY (consumer, stream, shard);
