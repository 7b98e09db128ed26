"""Operations that need real machines: keys, hosts, binaries and the consistency check.

The others are in cluster/operations/.
"""
