# Chooses the RocksDB for a build; part of scripts/env.sh. Compiling the sources that the crate bundles takes about five
# minutes on two cores, so a prebuilt library is better if it has exactly their version: another version could differ
# from the headers that the crate's bindings are made from, or write files that the packaged program cannot read.

# Prints the version of the bundled RocksDB. The crate has it as the suffix of its own: 0.19.0+11.8.1.
rocksdb_version() { sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\(.*\)"/\1/p;}' Cargo.lock; }

# Returns whether the folder $1 has a shared RocksDB that Warren can use, and says why not. It links and runs a program,
# because a library with the right name may still lack LZ4, or need a newer system.
probe_rocksdb() {
    local folder=$1 scratch found
    scratch=$(mktemp -d "$CARGO_TARGET_DIR/probe.XXXXXX")
    if [ ! -e "$folder/librocksdb.so" ]; then
        found="no librocksdb.so"
    elif c++ .cargo/rocksdb-probe.cc -o "$scratch/probe" -L"$folder" -lrocksdb -Wl,-rpath,"$folder" 2>/dev/null; then
        found=$("$scratch/probe" "$scratch/data" 2>&1) || found="a library that fails ($found)"
    else
        found="a library that cannot be linked"
    fi
    rm -rf "$scratch"
    [ "$found" != "$(rocksdb_version)" ] || return 0
    say "not using $folder: Warren needs RocksDB $(rocksdb_version), and found $found"
    return 1
}

# Prints the path of a client for conda-forge, or nothing.
conda_client() { command -v micromamba || command -v mamba || command -v conda || true; }

# Installs RocksDB from conda-forge in the folder $1, if this machine has a client for it.
download_rocksdb() {
    local prefix=$1 client
    client=$(conda_client)
    [ -n "$client" ] || return 1
    say "installing RocksDB $(rocksdb_version) from conda-forge with $client"
    rm -rf "$prefix"
    mkdir -p "$WARREN_CACHE"
    # The other build of this version would replace the allocator with jemalloc.
    timeout 300 "$client" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
        "rocksdb=$(rocksdb_version)=*_default" </dev/null &>"$prefix.log" && return
    say "that failed; see $prefix.log"
    return 1
}

# Sets ROCKSDB_LIB_DIR to the first usable library: that of the variable, of pkg-config, or of conda-forge.
find_rocksdb() {
    local prefix given=${ROCKSDB_LIB_DIR:+$(absolute_path "$ROCKSDB_LIB_DIR")} system downloaded=
    # Scripts that call each other must arrive at the same spelling of the path, or cargo builds again.
    prefix=$(absolute_path "$WARREN_CACHE/rocksdb-$(rocksdb_version)")
    system=$(pkg-config --exact-version="$(rocksdb_version)" rocksdb 2>/dev/null &&
        pkg-config --variable=libdir rocksdb | tr -d '"') || true
    [ ! -d "$prefix/lib" ] || downloaded=$prefix/lib
    for ROCKSDB_LIB_DIR in ${given:+"$given"} ${system:+"$system"} ${downloaded:+"$downloaded"}; do
        ! probe_rocksdb "$ROCKSDB_LIB_DIR" || return 0
    done
    ROCKSDB_LIB_DIR=$prefix/lib
    download_rocksdb "$prefix" && probe_rocksdb "$ROCKSDB_LIB_DIR"
}

# Lets cargo use a prebuilt RocksDB if there is one, and says which. ROCKSDB_COMPILE=1 asks for the bundled one.
choose_rocksdb() {
    local hint=
    if [[ $(uname) = Linux && ! ${ROCKSDB_COMPILE:-} =~ ^(1|true)$ ]]; then
        if find_rocksdb; then
            say "using the prebuilt RocksDB $(rocksdb_version) in $ROCKSDB_LIB_DIR"
            export ROCKSDB_LIB_DIR
            return
        fi
        [ -n "$(conda_client)" ] || hint="; with micromamba, mamba or conda installed, this script downloads it instead"
    fi
    unset ROCKSDB_LIB_DIR
    say "using the bundled RocksDB, whose first build takes about 5 minutes on two cores$hint"
}

# Chooses the bundled RocksDB for a program that must run on other machines. Beside a build with a prebuilt one it gets
# a folder of its own, because cargo would compile RocksDB again after each change between the two.
choose_bundled_rocksdb() {
    export ROCKSDB_COMPILE=1
    ! needs_shared_rocksdb "$CARGO_TARGET_DIR/dist/warren" || export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/bundled
    say "using the bundled RocksDB, whose first build takes about 5 minutes on two cores"
}

# Returns whether the program $1 needs a shared RocksDB.
needs_shared_rocksdb() { [[ $(objdump -p "$1" 2>/dev/null) =~ NEEDED\ +librocksdb ]]; }
