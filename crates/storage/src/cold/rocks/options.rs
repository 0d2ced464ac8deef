//! RocksDB options.

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, LruCacheOptions, Options,
};

use crate::cold::{ColdOptions, batch::Family, compression::COMPRESSED_BYTES_MIN};

/// Values of at least this size are stored in blob files. They are compressed already, if that is possible. A salvage
/// looks for such values only there, so a lower number would lose those of older stores.
pub(super) const BLOB_BYTES_MIN: u64 = COMPRESSED_BYTES_MIN as u64;
/// A blob file is deleted when it contains no live value, so small files are deleted sooner.
const BLOB_FILE_BYTES: u64 = 32 << 20;

impl ColdOptions {
    pub(super) fn database(&self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        // Flushes all families together. Without a write-ahead log, only this keeps batches atomic.
        options.set_atomic_flush(true);
        options.set_db_write_buffer_size(self.write_buffer_bytes);
        options.set_max_open_files(self.open_files_max);
        options.set_max_background_jobs(2);
        options.set_bytes_per_sync(1 << 20);
        options.set_keep_log_file_num(2);
        options.set_manifest_preallocation_size(64 << 10);
        options.set_max_log_file_size(1 << 20);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_skip_stats_update_on_db_open(true);
        options
    }

    /// Only three threads use the cache, so it has one shard. The filter of a large table would not fit into one of
    /// sixteen, and each read of a chunk would read some hundred kilobytes of it again.
    pub(super) fn cache(&self) -> Cache {
        let mut options = LruCacheOptions::default();
        options.set_capacity(self.cache_bytes);
        options.set_num_shard_bits(0);
        Cache::new_lru_cache_opts(&options)
    }

    pub(super) fn families(&self, cache: &Cache) -> Vec<ColumnFamilyDescriptor> {
        let describe =
            |family: Family| ColumnFamilyDescriptor::new(family.name(), self.family(family, cache));
        Family::ALL.into_iter().map(describe).collect()
    }

    fn family(&self, family: Family, cache: &Cache) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(cache);
        table.set_cache_index_and_filter_blocks(true);
        // The other families are mostly read as a whole.
        if family == Family::Data {
            table.set_bloom_filter(10.0, false);
        }
        table.set_format_version(6);
        let mut options = Options::default();
        options.set_block_based_table_factory(&table);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_max_write_buffer_number(2);
        options.set_target_file_size_base(4 << 20);
        options.set_level_compaction_dynamic_level_bytes(true);
        // Tables contain only keys and small values, so few large compactions are cheaper.
        options.set_level_zero_file_num_compaction_trigger(8);
        if family == Family::Data {
            options.set_write_buffer_size(self.write_buffer_bytes);
            set_blobs(&mut options);
        } else {
            options.set_write_buffer_size(self.write_buffer_bytes / 4);
        }
        options
    }
}

fn set_blobs(options: &mut Options) {
    options.set_enable_blob_files(true);
    options.set_min_blob_size(BLOB_BYTES_MIN);
    options.set_blob_file_size(BLOB_FILE_BYTES);
    // Automatic garbage collection would move the oldest part of a long backlog at every compaction. See
    // `compaction`.
    options.set_enable_blob_gc(false);
}
