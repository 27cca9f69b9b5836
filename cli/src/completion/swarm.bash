# shellcheck shell=bash
# Completion of swarm for Bash.
_swarm_complete() {
    # Bash splits words at ":", "=" and "@", as in tcp://h1:2376 or nginx:1.29. Join the parts again.
    local line=${COMP_LINE:0:COMP_POINT} words=() part index
    for ((index = 0; index <= COMP_CWORD; index++)); do
        if ((index == 0)) || [[ $line == [[:space:]]* ]]; then
            words+=("")
        fi
        line=${line#"${line%%[![:space:]]*}"}
        part=${COMP_WORDS[index]}
        words[${#words[@]} - 1]+=${line:0:${#part}}
        line=${line:${#part}}
    done
    # A completion replaces only $2, the text after the last of those characters.
    local last=$((${#words[@]} - 1)) candidate
    local kept=${words[last]%"$2"}
    words[last]=${words[last]#[\"\']}
    kept=${kept#[\"\']}
    COMPREPLY=()
    while IFS= read -r candidate || [[ $candidate ]]; do
        COMPREPLY+=("${candidate#"$kept"}")
    done < <(_CLAP_COMPLETE_INDEX=$last COMPLETE=bash swarm -- "${words[@]}" 2>/dev/null)
    if [[ ${COMPREPLY-} == *[=/:] ]]; then
        compopt -o nospace 2>/dev/null
    fi
    return 0
}
complete -o bashdefault -F _swarm_complete swarm
