CREATE TABLE public.positions (
    consumer text NOT NULL,
    stream text NOT NULL,
    shard text NOT NULL,
    format integer NOT NULL,
    epoch bigint NOT NULL,
    writer text,
    arn text,
    "position" text
);
INSERT INTO public.positions (consumer, stream, shard, format, epoch, writer, arn, "position") VALUES ('default', 'stream', 'shardId-000000000002', 1, 1, 'e952df11c60e4cce800b901a7eff20f1; began/1 1767227700000', 'arn:aws:kinesis:us-east-1:000000000000:stream/stream', NULL);
INSERT INTO public.positions (consumer, stream, shard, format, epoch, writer, arn, "position") VALUES ('default', 'stream', 'shardId-000000000000', 1, 1, 'e952df11c60e4cce800b901a7eff20f1; began/1 1767227700000; end/1 1.1099511627778 1767225600000', 'arn:aws:kinesis:us-east-1:000000000000:stream/stream', 'shardId-000000000000.1.1099511627778.49590338271490256608559692538361571095921575989136588806.0');
INSERT INTO public.positions (consumer, stream, shard, format, epoch, writer, arn, "position") VALUES ('default', 'stream', 'shardId-000000000001', 1, 1, 'e952df11c60e4cce800b901a7eff20f1; began/1 1767227700000', 'arn:aws:kinesis:us-east-1:000000000000:stream/stream', 'shardId-000000000001.1.1099511627778.49590338271490256608559692538361571095921575989136588816.0');
ALTER TABLE ONLY public.positions
    ADD CONSTRAINT positions_pkey PRIMARY KEY (consumer, stream, shard);
