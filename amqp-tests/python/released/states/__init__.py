"""Each kind of state is a class, which writes it and checks it.

Saved data is never written again, so what an existing class writes must not change, and neither must its name. For more
state, add a class. The record of the data names the classes that wrote it, so older data is checked without the new one.
"""

from . import cluster, definitions, delays, mqtt, queues, transfers, unreplicated

# These are written twice: once before a checkpoint moves them to the cold store, and once more to stay in the log.
EVERYWHERE = [
    # First, because the end of an MQTT connection has no confirm, and must be on disk before the kill.
    mqtt.MqttSessions,
    mqtt.SharedSubscription,
    mqtt.RetainedMessages,
    mqtt.MqttMessageExpiry,
    mqtt.MqttSessionExpiry,
    definitions.Users,
    definitions.Bindings,
    definitions.Partitions,
    definitions.Parameters,
    definitions.QueueSettings,
    definitions.PausedAndDeletedQueues,
    queues.Backlogs,
    queues.SharedBodies,
    queues.FailedDeliveries,
    queues.Priorities,
    queues.Tenants,
    queues.MessageGroups,
    queues.Transactions,
    queues.Duplicates,
    queues.Streams,
    delays.TtlArgument,
    delays.QuorumTtl,
    delays.TtlPolicy,
    delays.Expiration,
    delays.DelayedRetry,
    delays.QuorumDelayedRetry,
    delays.DelayedExchange,
    delays.HalfMessages,
    delays.RememberedId,
    transfers.AtLeastOnce,
    transfers.AtLeastOnceFanOut,
    transfers.Undeliverable,
    transfers.UnroutableDelayed,
    transfers.Shovels,
]
# These cause the checkpoint.
LARGE = [queues.LargeBacklogs]
# The confirms of the last one show that what the others have caused is on disk before the kill.
OUTAGES = [cluster.Migration, cluster.UnavailableTarget, cluster.UnequalLogs]

# The remaining lists are for `writer.write_unreplicated`. The states of this one can live on any node.
UNREPLICATED = [
    definitions.Bindings,
    queues.FailedDeliveries,
    queues.Priorities,
    queues.Duplicates,
    delays.TtlArgument,
    delays.Expiration,
    unreplicated.QueuesOfEachGroup,
    unreplicated.AllPriorities,
    unreplicated.LargeMessage,
]
MIGRATIONS = [
    unreplicated.CompletedMigrations,
    unreplicated.MigrationsWithHeldMessages,
    unreplicated.WaitingMigrations,
    unreplicated.FairMigration,
    unreplicated.DeduplicationAfterMigration,
    unreplicated.RetriesAfterMigration,
    unreplicated.MirroredTransientQueues,
]
INCOMPRESSIBLE = [unreplicated.IncompressibleBacklog]

BY_NAME = {kind.__name__: kind for kind in EVERYWHERE + LARGE + OUTAGES + UNREPLICATED + MIGRATIONS + INCOMPRESSIBLE}
