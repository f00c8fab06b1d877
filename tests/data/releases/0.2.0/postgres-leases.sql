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
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('counted', 'stream', 'shardId-000000000000', 1, NULL, 4, 13, 'after 49590338271490256608559692538361571095921575989136500006 0', '{}', 1767225600000, NULL, 10000, 'quiet/1 origin/1 000000000000 us-east-1; quiet/1 crash/1 3 0 0 c15d1b3204bd - -; quiet/1 0 1767229500000 after 49590338271490256608559692538361571095921575989136500006', NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('counted', 'stream', 'shardId-000000000001', 1, NULL, 4, 11, 'since 0', '{}', 1767225600000, NULL, 10000, 'quiet/1 origin/1 000000000000 us-east-1; quiet/1 0 1767243600001 since 0 ms', NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('suspect', 'stream', 'shardId-000000000000', 1, NULL, 8, 46, 'after 49590338271490256608559692538361571095921575989136500006 0', '{}', 1767225600000, NULL, 10000, 'quiet/1 origin/1 000000000000 us-east-1; quiet/1 crash/1 8 1 3 c15d1b3204bd - -', NULL);
INSERT INTO public.leases (consumer, stream, shard, format, owner, epoch, counter, checkpoint, parents, stream_created, wanted_by, ttl_millis, quiet, weight) VALUES ('suspect', 'stream', 'shardId-000000000001', 1, NULL, 8, 25, 'since 0', '{}', 1767225600000, NULL, 10000, 'quiet/1 origin/1 000000000000 us-east-1; quiet/1 0 1767243600001 since 0 ms', NULL);
ALTER TABLE ONLY public.leases
    ADD CONSTRAINT leases_pkey PRIMARY KEY (consumer, stream, shard);
