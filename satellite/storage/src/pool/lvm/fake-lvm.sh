#!/bin/sh
# Stands for `lvm` in tests: keeps volume groups as directories below $0's own, prints what LVM prints, and dies or hangs
# before or after the change that the file `trouble` names: "N before", "N after", "N hang". With "N busy", it finds a disk claimed.
#   vg/NAME/{tags,disks,areas,missing,beside,twice} · vg/NAME/lv/NAME/{tags,size,metadata,segment,pool,full} · pv/DISK (in LVM's hands, in no group:
#   the size of its area for metadata)
set -eu
state=$(dirname "$0")
command=$1; shift
echo "$command $*" >> "$state/log"
names=""; tags=""; off=""; select=""; group_name=""; full=""; size=0; pool=""; kind=linear; snapshot=""; area=1m; metadata=""
whole() { # a size in bytes has to be one of sectors
  case $1 in *b) [ $((${1%b} % 512)) = 0 ] || { echo "Size is not a multiple of 512." >&2; exit 3; } ;; esac
}
while [ $# -gt 0 ]; do
  case $1 in
    --yes) case $command in pvcreate|vgcreate|vgextend) echo "whatever is on the disks is lost" >&2; exit 3 ;; esac ;;
    --all|--refresh|--nosuffix|--readonly) ;;
    --config|--devicesfile|--reportformat|--units|-o|--activate|--wipesignatures|--chunksize|--zero|--discards) shift ;;
    --setactivationskip) shift ;;
    --setautoactivation) [ ! -e "$state/old" ] || { echo "unrecognized option '$1'" >&2; exit 3; }; shift ;;
    --poolmetadatasize) whole "$2"; metadata=${2%b}; shift ;;
    --metadatasize) whole "$2"; area=$2; shift ;;
    --snapshot) snapshot=yes ;;
    --size) whole "$2"; size=${2%b}; shift ;;
    --select) select=${2#vg_name=}; shift ;;
    --addtag) tags="$tags $2"; shift ;;
    --deltag) off="$off $2"; shift ;;
    --errorwhenfull) full=error; shift ;;
    --virtualsize) whole "$2"; size=${2%b}; shift ;;
    --thinpool) pool=$2; shift ;;
    --type) kind=$2; shift ;;
    --name) group_name=$2; shift ;;
    *) names="$names $1" ;;
  esac
  shift
done
list() { # the words of a file, by commas
  tr -s ' \n' ',,' < "$1" | sed 's/^,//; s/,$//'
}
retag() { # a file of tags
  touch "$1"
  for tag in $tags; do grep -qx "$tag" "$1" || echo "$tag" >> "$1"; done
  for tag in $off; do grep -vx "$tag" "$1" > "$1.new" || true; mv "$1.new" "$1"; done
}
report() { # kind, rows
  printf '{"report":[{"%s":[%s]}]}\n' "$1" "$(printf '%s' "$2" | sed 's/,$//')"
}
missing() { # a group; how many of its disks are away
  cat "$state/vg/$1/missing" 2>/dev/null || echo 0
}
space() { # a group; each of its disks has 1 TiB, and the metadata of a thin pool counts twice
  total=$(($(wc -w < "$state/vg/$1/disks") << 40)); free=$total
  for thin in "$state/vg/$1/lv/"*/metadata; do
    [ ! -e "$thin" ] || free=$((free - $(cat "${thin%/*}/size") - 2 * $(cat "$thin")))
  done
  printf '"vg_size":"%s","vg_free":"%s","vg_extent_size":"4194304"' $total $free
}
rows=""
case $command in
  lvmconfig) exit 0 ;;
  vgs)
    by_name=${names# }
    [ -z "$by_name" ] || [ -d "$state/vg/$by_name" -a ! -e "$state/vg/$by_name/twice" ] || { echo "not found" >&2; exit 5; }
    select=$by_name$select
    if [ -d "$state/vg/$select" ]; then
      rows="{$(space "$select"),\"vg_name\":\"$select\",\"vg_uuid\":\"u\",\"vg_tags\":\"$(list "$state/vg/$select/tags")\",\"vg_missing_pv_count\":\"$(missing "$select")\"}"
      [ ! -e "$state/vg/$select/twice" ] || rows="$rows,{\"vg_name\":\"$select\",\"vg_uuid\":\"other\",\"vg_tags\":\"stor.node=s2\"}"
    fi
    report vg "$rows"; exit 0 ;;
  lvs)
    select=${names# }
    [ -d "$state/vg/$select" -a ! -e "$state/vg/$select/twice" ] || { echo "not found" >&2; exit 5; }
    for lv in "$state/vg/$select/lv/"*/; do
      [ -d "$lv" ] || continue
      when=$(cat "$lv/full" 2>/dev/null || echo queue)
      # All is on the disk that is away, or nothing.
      health=""; [ "$(missing "$select")" = 0 ] || [ -e "$state/vg/$select/beside" ] || health=partial
      rows="$rows{$(space "$select"),\"vg_name\":\"$select\",\"vg_tags\":\"$(list "$state/vg/$select/tags")\",\"vg_missing_pv_count\":\"$(missing "$select")\",\"lv_name\":\"$(basename "$lv")\",\
\"lv_tags\":\"$(list "$lv/tags")\",\"lv_size\":\"$(cat "$lv/size")\",\"segtype\":\"$(cat "$lv/segment")\",\"pool_lv\":\"$(cat "$lv/pool")\",\
\"lv_active\":\"active\",\"zero\":\"zero\",\"lv_when_full\":\"$when\",\"lv_health_status\":\"$health\",\"lv_metadata_size\":\"$(cat "$lv/metadata" 2>/dev/null || true)\",\"lv_kernel_major\":\"253\",\"lv_kernel_minor\":\"7\"},"
    done
    report lv "$rows"; exit 0 ;;
  pvs)
    for disk in "$state/pv/"*; do
      [ -e "$disk" ] && rows="$rows{\"pv_name\":\"/dev/$(basename "$disk")\",\"vg_name\":\"\"},"
    done
    for group in "$state/vg/"*/; do
      [ -d "$group" ] || continue
      for disk in $(cat "$group/disks"); do rows="$rows{\"pv_name\":\"$disk\",\"vg_name\":\"$(basename "$group")\"},"; done
    done
    report pv "$rows"; exit 0 ;;
esac
# A change.
nth=$(($(cat "$state/changes" 2>/dev/null || echo 0) + 1)); echo $nth > "$state/changes"
when=""
read -r at when < "$state/trouble" 2>/dev/null && [ "$at" = "$nth" ] || when=""
[ "$when" = before ] && { echo "killed before" >&2; exit 9; }
[ "$when" = hang ] && sleep 1000
if [ "$when" = busy ]; then
  case $command in
    vgcreate|vgextend) echo "Can't open /dev/sdb exclusively.  Mounted filesystem?" >&2 ;;
    *) echo "device-mapper: reload ioctl on  (254:0) failed: Device or resource busy" >&2 ;;
  esac
  exit 5
fi
set -- $names
case $command in
  vgcreate|vgextend)
    name=$1; shift
    [ "$command" = vgextend ] || [ ! -d "$state/vg/$name" ] || { echo "exists" >&2; exit 5; }
    mkdir -p "$state/pv"
    for disk in "$@"; do # one that is in LVM's hands keeps its area
      [ -e "$state/pv/$(basename "$disk")" ] || echo "$area" > "$state/pv/$(basename "$disk")"
    done
    [ "$when" = half ] && { echo "killed half way" >&2; exit 9; }
    mkdir -p "$state/vg/$name/lv"; echo "$@" >> "$state/vg/$name/disks"; retag "$state/vg/$name/tags"
    for disk in "$@"; do cat "$state/pv/$(basename "$disk")" >> "$state/vg/$name/areas"; rm "$state/pv/$(basename "$disk")"; done ;;
  pvcreate) mkdir -p "$state/pv"; for disk in "$@"; do echo "$area" > "$state/pv/$(basename "$disk")"; done ;;
  vgchange) retag "$state/vg/$1/tags" ;;
  vgremove)
    [ -z "$(ls "$state/vg/$1/lv")" ] || { echo "has volumes" >&2; exit 5; }
    for disk in $(cat "$state/vg/$1/disks"); do touch "$state/pv/$(basename "$disk")"; done
    rm -r "$state/vg/$1" ;;
  pvremove) for disk in "$@"; do rm "$state/pv/$(basename "$disk")"; done ;;
  lvextend)
    lv="$state/vg/${1%/*}/lv/${1#*/}"
    if [ -n "$metadata" ]; then echo "$metadata" > "$lv/metadata"; else echo "$size" > "$lv/size"; fi ;;
  lvrename)
    [ ! -d "$state/vg/$1/lv/$3" ] || { echo "exists" >&2; exit 5; }
    mv "$state/vg/$1/lv/$2" "$state/vg/$1/lv/$3" ;;
  lvcreate)
    if [ -n "$snapshot" ]; then
      from="$state/vg/${1%/*}/lv/${1#*/}"; lv="$state/vg/${1%/*}/lv/$group_name"
      [ ! -d "$lv" ] || { echo "exists" >&2; exit 5; }
      cp -r "$from" "$lv"; rm "$lv/tags"; retag "$lv/tags"
      [ "$when" = after ] && { echo "killed after" >&2; exit 9; }
      exit 0
    fi
    lv="$state/vg/$1/lv/$group_name"
    [ ! -d "$lv" ] || { echo "exists" >&2; exit 5; }
    if [ "$when" = half ] && [ "$kind" = thin-pool ]; then
      # What lvcreate leaves of a thin pool that it has not put together yet.
      lv="$state/vg/$1/lv/lvol0"; mkdir -p "$lv"; retag "$lv/tags"; echo 1 > "$lv/size"; echo linear > "$lv/segment"; echo > "$lv/pool"
      echo "killed half way" >&2; exit 9
    fi
    mkdir -p "$lv"; retag "$lv/tags"; echo "$size" > "$lv/size"; echo "$kind" > "$lv/segment"; echo "$pool" > "$lv/pool"
    [ -z "$metadata" ] || echo "$metadata" > "$lv/metadata" ;;
  lvchange)
    for name in "$@"; do
      lv="$state/vg/${name%/*}/lv/${name#*/}"
      [ -d "$lv" ] || { echo "no such volume" >&2; exit 5; }
      retag "$lv/tags"; [ -z "$full" ] || echo "$full" > "$lv/full"
    done ;;
  lvremove)
    for name in "$@"; do
      lv="$state/vg/${name%/*}/lv/${name#*/}"
      [ -d "$lv" ] || { echo "no such volume" >&2; exit 5; }
      rm -r "$lv"
    done ;;
  vgmknodes|pvresize) ;;
  *) echo "what is $command?" >&2; exit 3 ;;
esac
[ "$when" = after ] && { echo "killed after" >&2; exit 9; }
exit 0
