package interop;

import java.net.URI;
import java.util.Date;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import software.amazon.awssdk.auth.credentials.AwsBasicCredentials;
import software.amazon.awssdk.auth.credentials.StaticCredentialsProvider;
import software.amazon.awssdk.awscore.client.builder.AwsAsyncClientBuilder;
import software.amazon.awssdk.awscore.client.builder.AwsClientBuilder;
import software.amazon.awssdk.http.Protocol;
import software.amazon.awssdk.http.nio.netty.NettyNioAsyncHttpClient;
import software.amazon.awssdk.regions.Region;
import software.amazon.awssdk.services.cloudwatch.CloudWatchAsyncClient;
import software.amazon.awssdk.services.dynamodb.DynamoDbAsyncClient;
import software.amazon.awssdk.services.kinesis.KinesisAsyncClient;
import software.amazon.kinesis.common.ConfigsBuilder;
import software.amazon.kinesis.common.InitialPositionInStream;
import software.amazon.kinesis.common.InitialPositionInStreamExtended;
import software.amazon.kinesis.common.StreamConfig;
import software.amazon.kinesis.common.StreamIdentifier;
import software.amazon.kinesis.coordinator.Scheduler;
import software.amazon.kinesis.metrics.MetricsLevel;
import software.amazon.kinesis.processor.FormerStreamsLeasesDeletionStrategy;
import software.amazon.kinesis.processor.MultiStreamTracker;
import software.amazon.kinesis.processor.ShardRecordProcessorFactory;
import software.amazon.kinesis.processor.SingleStreamTracker;
import software.amazon.kinesis.processor.StreamTracker;
import software.amazon.kinesis.retrieval.polling.PollingConfig;

/** A worker of the KCL. It stops gracefully when its standard input ends. */
public final class Worker {

    /** Short, so that tests need not wait: a lease is free after this time without a renewal. */
    private static final long FAILOVER_MILLIS = 2_000;

    private Worker() {}

    public static void main(String[] arguments) throws Exception {
        var options = Options.of(arguments);
        var settling =
                new Settling(options.number("--checkpoint-every", 1), options.number("--stop-after", Long.MAX_VALUE));
        var scheduler = scheduler(options, () -> new Processor(settling));
        var running = new Thread(scheduler, "scheduler");
        running.start();
        while (System.in.read() >= 0) {}
        try {
            scheduler.startGracefulShutdown().get(5, TimeUnit.SECONDS);
        } catch (TimeoutException waits) {
            // KCL 2 waits without an end if it took the lease of a finished shard.
            scheduler.shutdown();
        }
        running.join();
        Journal.write("stopped");
        System.exit(0);
    }

    /** A scheduler with short intervals, or with {@code --intervals default} those of the KCL for leases. */
    static Scheduler scheduler(Options options, ShardRecordProcessorFactory processors) {
        boolean polls = !"fan-out".equals(options.values().get("--retrieval"));
        var protocol = polls ? Protocol.HTTP1_1 : Protocol.HTTP2;
        var kinesis = client(KinesisAsyncClient.builder(), options.uri("--kinesis"), protocol);
        var dynamoDb = client(DynamoDbAsyncClient.builder(), options.uri("--dynamodb"), Protocol.HTTP1_1);
        var cloudWatch = client(CloudWatchAsyncClient.builder(), options.uri("--dynamodb"), Protocol.HTTP1_1);
        var configs = new ConfigsBuilder(
                tracker(options),
                options.text("--application"),
                kinesis,
                dynamoDb,
                cloudWatch,
                options.text("--worker"),
                processors);
        var leases = configs.leaseManagementConfig();
        if (!"default".equals(options.values().get("--intervals"))) {
            leases.failoverTimeMillis(FAILOVER_MILLIS)
                    .shardSyncIntervalMillis(1_000)
                    .listShardsCacheAllowedAgeInSeconds(1);
        }
        var coordinator = configs.coordinatorConfig()
                .parentShardPollIntervalMillis(200)
                .shardConsumerDispatchPollIntervalMillis(100)
                .workerStateChangeListener(state -> Journal.write("state", state));
        // Enhanced fan-out is the KCL's default.
        var retrieval = configs.retrievalConfig();
        if (polls) {
            retrieval.retrievalSpecificConfig(new PollingConfig(kinesis).idleTimeBetweenReadsInMillis(200));
        }
        return new Scheduler(
                configs.checkpointConfig(),
                coordinator,
                leases,
                configs.lifecycleConfig(),
                configs.metricsConfig().metricsLevel(MetricsLevel.NONE),
                configs.processorConfig(),
                retrieval);
    }

    /** One stream by its name. Or, by {@code account:name:created}, as an application has it that reads several. */
    private static StreamTracker tracker(Options options) {
        String stream = options.text("--stream");
        var start = initialPosition(options.text("--initial-position"));
        if (!stream.contains(":")) {
            return new SingleStreamTracker(stream, start);
        }
        var configuration = new StreamConfig(StreamIdentifier.multiStreamInstance(stream), start);
        return new MultiStreamTracker() {
            @Override
            public List<StreamConfig> streamConfigList() {
                return List.of(configuration);
            }

            @Override
            public FormerStreamsLeasesDeletionStrategy formerStreamsLeasesDeletionStrategy() {
                return new FormerStreamsLeasesDeletionStrategy.NoLeaseDeletionStrategy();
            }
        };
    }

    /** A word of the KCL. AT_TIMESTAMP is now. */
    private static InitialPositionInStreamExtended initialPosition(String word) {
        return word.equals("AT_TIMESTAMP")
                ? InitialPositionInStreamExtended.newInitialPositionAtTimestamp(new Date())
                : InitialPositionInStreamExtended.newInitialPosition(InitialPositionInStream.valueOf(word));
    }

    private static <B extends AwsClientBuilder<B, C> & AwsAsyncClientBuilder<B, C>, C> C client(
            B builder, URI endpoint, Protocol protocol) {
        return builder.endpointOverride(endpoint)
                .region(Region.US_EAST_1)
                .credentialsProvider(StaticCredentialsProvider.create(AwsBasicCredentials.create("test", "test")))
                .httpClientBuilder(NettyNioAsyncHttpClient.builder().protocol(protocol))
                .build();
    }
}
