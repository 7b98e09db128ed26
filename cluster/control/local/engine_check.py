from azimuth.cluster.runtime.valkey.trial import try_engine as try_engine
