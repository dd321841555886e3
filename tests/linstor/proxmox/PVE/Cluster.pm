package PVE::Cluster;

# A stand-in for the cluster file system of Proxmox VE. The variable STORAGE_CFG holds its only file.
use strict;
use warnings;

use Exporter 'import';
our @EXPORT_OK = qw(cfs_lock_file cfs_read_file cfs_register_file cfs_write_file);

my %parsers;

sub cfs_register_file {
    my ($name, $parser) = @_;
    return $parsers{$name} = $parser;
}

sub cfs_read_file {
    my ($name) = @_;
    return $parsers{$name}->($name, $ENV{STORAGE_CFG});
}

# The test makes one call at a time, so it needs no lock.
sub cfs_lock_storage {
    my (undef, undef, $work, @arguments) = @_;
    return $work->(@arguments);
}

1;
