package main

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"strings"
)

var completionShells = []string{"bash", "zsh", "fish"}

// completionTable holds the words that a shell can complete. All are safe to use without quoting.
type completionTable struct {
	commands   []subcommand
	globals    []string            // the global flags, each with its dash
	flags      map[string][]string // by subcommand, without the global flags
	args       map[string][]string // by subcommand, if its arguments are a fixed set
	valueFlags []string            // the flags whose value is the next word, with one dash and with two
}

func newCompletionTable(commands []subcommand) *completionTable {
	t := &completionTable{
		flags: map[string][]string{},
		args:  map[string][]string{},
	}
	collect := func(flags *flag.FlagSet) (words []string) {
		flags.VisitAll(func(f *flag.Flag) {
			words = append(words, "-"+f.Name)
			if !isBoolFlag(f) && !slices.Contains(t.valueFlags, "-"+f.Name) {
				t.valueFlags = append(t.valueFlags, "-"+f.Name, "--"+f.Name)
			}
		})
		return words
	}
	t.globals = collect((&app{}).globalFlagSet(""))
	for _, c := range commands {
		first, second, hasTwoWords := strings.Cut(c.name, " ") // the scripts tell subcommands apart only by the first word
		t.flags[first] = append(t.flags[first], collect(c.ownFlags())...)
		if hasTwoWords {
			t.args[first] = append(t.args[first], second)
		} else {
			t.args[first] = append(t.args[first], c.argChoices...)
			t.commands = append(t.commands, c)
		}
	}
	t.args["help"] = append(subcommandNames(t.commands), "all")
	t.commands = append(t.commands, subcommand{name: "help", summary: "explain a command"})
	return t
}

var completionCmd = subcommand{
	name:          "completion",
	argsSynopsis:  "bash|zsh|fish",
	minArgs:       1,
	maxArgs:       1,
	argChoices:    completionShells,
	defineFlags:   completionCommand,
	needsNoServer: true,
	summary:       "print a script that completes commands and flags in a shell",
	help: `  Add one of these lines to the shell's startup file:
    eval "$(mongostore completion bash)"
    eval "$(mongostore completion zsh)"
    mongostore completion fish | source
`,
}

func completionCommand(*flag.FlagSet) commandFunc {
	return func(_ context.Context, a *app, args []string) error {
		t := newCompletionTable(a.commands)
		switch args[0] {
		case "bash":
			a.printf("%s", t.fill(bashCompletion, "|", "    %s) flags='%s' args='%s' ;;\n"))
		case "zsh":
			a.printf("%s", t.fill(zshCompletion, "|", "    %s) flags=(%s) args=(%s) ;;\n"))
		case "fish":
			a.printf("%s", t.fill(fishCompletion, " ", "        case %s\n            set flags %s\n            set args %s\n"))
		default:
			return usageErrorf("completion requires bash, zsh or fish%s", didYouMean(nearestName(args[0], completionShells)))
		}
		return nil
	}
}

// fill replaces the placeholders of a script, such as @COMMANDS@, with the words in t. The alternatives of a shell pattern are joined with
// separator. caseFormat is the format of one subcommand's branch, and takes its name, flags and arguments.
func (t *completionTable) fill(script, separator, caseFormat string) string {
	var cases strings.Builder
	for _, c := range t.commands {
		fmt.Fprintf(&cases, caseFormat, c.name, joinWords(t.flags[c.name]), joinWords(t.args[c.name]))
	}
	names := subcommandNames(t.commands)
	return strings.NewReplacer(
		"@CASES@\n", cases.String(), "@COMMANDS@", joinWords(names), "@IS_COMMAND@", strings.Join(names, separator),
		"@GLOBALS@", joinWords(t.globals), "@TAKES_VALUE@", strings.Join(t.valueFlags, separator),
	).Replace(script)
}

// Each script finds the subcommand among the typed words, and offers its flags or arguments. It offers nothing for the value of a flag, or
// after "--".

// bashCompletion also skips "=" and the word after it, because bash splits "-db=shop" into three words.
const bashCompletion = `_mongostore() {
  local current=${COMP_WORDS[COMP_CWORD]} command='' is_value='' word flags='' args='@COMMANDS@'
  COMPREPLY=()
  for word in "${COMP_WORDS[@]:1:COMP_CWORD-1}"; do
    if [[ $word == = ]]; then is_value=1; continue; fi
    if [[ -n $is_value ]]; then is_value=''; continue; fi
    case $word in
      --) return 0 ;;
      @TAKES_VALUE@) is_value=1 ;;
      @IS_COMMAND@) command=${command:-$word} ;;
    esac
  done
  [[ -n $is_value ]] && return 0
  case $command in
@CASES@
  esac
  if [[ $current == -* ]]; then
    args="$flags @GLOBALS@"
    [[ $current == --* ]] && args=" $args" && args=${args// -/ --}
  fi
  COMPREPLY=($(compgen -W "$args" -- "$current"))
}
complete -F _mongostore mongostore
`

const zshCompletion = `#compdef mongostore
_mongostore() {
  local command is_value word
  local -a flags args
  args=(@COMMANDS@)
  for word in "${(@)words[2,CURRENT-1]}"; do
    if [[ -n $is_value ]]; then is_value=''; continue; fi
    case $word in
      --) return 1 ;;
      @TAKES_VALUE@) is_value=1 ;;
      @IS_COMMAND@) command=${command:-$word} ;;
    esac
  done
  [[ -n $is_value ]] && return 1
  case $command in
@CASES@
  esac
  [[ $PREFIX == -* ]] && args=($flags @GLOBALS@)
  [[ $PREFIX == --* ]] && args=(-${^args})
  compadd -a args
}
if [[ $funcstack[1] == _mongostore ]]; then
  _mongostore "$@"
else
  (( $+functions[compdef] )) || { autoload -Uz compinit && compinit -i; }
  compdef _mongostore mongostore
fi
`

const fishCompletion = `function __mongostore_complete
    set -l command ''
    set -l is_value ''
    set -l flags
    set -l args @COMMANDS@
    for word in (commandline -opc)[2..]
        if test -n "$is_value"
            set is_value ''
        else if test "$word" = --
            return
        else if contains -- $word @TAKES_VALUE@
            set is_value 1
        else if test -z "$command"; and contains -- $word @IS_COMMAND@
            set command $word
        end
    end
    test -n "$is_value"; and return
    switch $command
@CASES@
    end
    string match -q -- '-*' (commandline -ct); and set args $flags @GLOBALS@
    string match -q -- '--*' (commandline -ct); and set args -$args
    string join -- \n $args
end
complete -c mongostore -f -a '(__mongostore_complete)'
`
