#!/bin/sh
# Writes the layers base.tar, nginx.tar and postgres.tar to the current directory, from this machine's Debian packages.
# $1 is the package of the PostgreSQL server.
set -eu
export LC_ALL=C

dpkg-query -W -f '${db:Status-Status} ${Package} ${Depends}, ${Pre-Depends}\n' | sed -n 's/^installed //p' >installed

# Prints the given packages, and the installed ones that they depend on.
with_dependencies() {
    awk -v roots="$*" '
        function visit(list, names, count, i) {
            count = split(list, names, /[ ,|:]+/)
            for (i = 1; i <= count; i++) {
                if (!(names[i] in depends) || seen[names[i]]++) continue
                print names[i]
                visit(depends[names[i]])
            }
        }
        { depends[$1] = $0 }
        END { visit(roots) }' installed
}

# Prints the files of packages, without documentation. dpkg may list them below /bin or /lib, which are links into /usr.
files_of() {
    with_dependencies "$@" | xargs dpkg-query -L |
        sed -nE 's#^/lib64$#lib64\nusr/lib64#p; s#^/(bin|sbin|lib|lib64)/#/usr/\1/#; s#^/([a-z])#\1#p' |
        grep -vE '^(usr/share/(doc|info|locale|man)/|(dev|proc|sys)$)' | sort -u |
        while read -r path; do [ ! -e "/$path" ] || echo "$path"; done
}

pack() { tar --numeric-owner --no-recursion -cf "$1" -C / -T -; }

files_of apt "$(dpkg-query -W -f '${Essential} ${Package}\n' | sed -n 's/^yes //p' | xargs)" >base.list
pack base.tar <base.list
files_of nginx | comm -23 - base.list | pack nginx.tar
files_of "$1" | comm -23 - base.list | pack postgres.tar
