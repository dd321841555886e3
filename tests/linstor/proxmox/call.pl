# call.pl FUNCTION ARGUMENTS
#
# Calls a function of Proxmox VE's storage library with the configuration and a JSON array of further arguments. The
# last line of the output is the result, as JSON. tests/tests/linstor/proxmox_library.rs runs this script.
use strict;
use warnings;

use JSON;

# The library loads these modules of other packages, but the tested functions do not call them.
BEGIN {
    @INC{ qw(
        PVE/APIClient/LWP.pm PVE/DataCenterConfig.pm PVE/PBSClient.pm PVE/RADOS.pm PVE/RPCEnvironment.pm
        PVE/SSHInfo.pm
    ) } = (__FILE__) x 6;
}

use PVE::Storage;

my ($name, $arguments) = @ARGV;
my $function = PVE::Storage->can($name) or die "PVE::Storage has no function $name\n";
my $json = JSON->new->allow_nonref;
my $result = $function->(PVE::Storage::config(), @{ $json->decode($arguments) });
print "\n", $json->encode($result), "\n";
