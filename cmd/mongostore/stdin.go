package main

import (
	"context"
	"encoding/json"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/execstore/mongostore/internal/base/shellword"
	"github.com/execstore/mongostore/internal/base/textinput"
)

const (
	maxStdinIDs   = 1_000_000
	maxStdinBytes = 128 << 20
)

// argsWithStdinIDs returns the subcommand's arguments. If the subcommand takes any number of IDs, "-" is replaced by the IDs on standard
// input. All IDs are read before the subcommand runs, so that a bad line cannot stop it after it has changed some items.
func (a *app) argsWithStdinIDs(ctx context.Context) ([]string, error) {
	line := &a.line
	if line.cmd.maxArgs >= 0 || len(line.stdinIndex) == 0 {
		return line.args, nil
	}
	if len(line.stdinIndex) > 1 {
		return nil, usageErrorf("- may be given only once, because it reads all of standard input")
	}
	ids, err := a.readStdinIDs(ctx)
	if err != nil {
		return nil, err
	}
	i := line.stdinIndex[0]
	return slices.Concat(line.args[:i], ids, line.args[i+1:]), nil
}

// readStdinIDs returns the IDs on standard input, of which there is at least one.
func (a *app) readStdinIDs(ctx context.Context) ([]string, error) {
	if a.stdinIsTerminal {
		a.logf("reading one ID per line from standard input; end with Ctrl-D")
	}
	data, err := readAll(ctx, io.LimitReader(a.stdin, maxStdinBytes+1))
	if err != nil {
		return nil, err
	}
	ids, err := parseIDs(data)
	if err != nil {
		return nil, err
	}
	if len(ids) == 0 { // without IDs, a subcommand such as requeue would act on everything that its flags select
		return nil, &exitError{exitNotFound, "standard input has no IDs, so nothing was changed", ""}
	}
	a.stdinVariants = lineVariants(data)
	return ids, nil
}

// lineVariants returns the other IDs that the lines of data may mean. parseIDs trims and unquotes each line, so it reads `order-7 ` as
// order-7, although a stored ID may have that trailing space. The variants are such lines as written, with and without a carriage return or
// byte order mark. A line in the format of -ids is unambiguous, and has no variants.
func lineVariants(data []byte) (variants []string) {
	text, _ := decodeStdin(data) // parseIDs has accepted data
	for line := range strings.SplitSeq(text, "\n") {
		for _, part := range slices.Compact(append([]string{line}, strings.Split(line, "\r")...)) {
			for _, variant := range slices.Compact([]string{part, strings.TrimPrefix(part, "\ufeff")}) {
				id, _ := parseIDLine(trimBlank(variant))
				if variant != id && variant != shellword.Quote(id) || strings.Contains(variant, "\r") {
					variants = append(variants, variant)
				}
			}
		}
	}
	return variants
}

// rejectAmbiguousLines fails if a line of standard input was trimmed or unquoted, but the line as written is also a stored ID. Without this
// check, the line `order-7 ` could delete order-7 instead of the execution whose ID ends with a space.
func (a *app) rejectAmbiguousLines(ctx context.Context) error {
	id, err := a.findAnyID(ctx, a.selectedCollection(), a.stdinVariants)
	if id != "" {
		return usageErrorf("standard input is ambiguous, because %s exists; put the ID that you mean in single quotes, "+
			"or write it as -ids prints it", a.nameItem(id))
	}
	return err
}

// readAll reads r to its end, unless ctx ends first. It reads in a goroutine, because Ctrl-C only cancels ctx and does not interrupt a
// blocked read.
func readAll(ctx context.Context, r io.Reader) ([]byte, error) {
	var data []byte
	done := make(chan error, 1)
	go func() {
		var err error
		data, err = io.ReadAll(r)
		done <- err
	}()
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case err := <-done:
		if err != nil {
			return nil, usageErrorf("cannot read standard input: %s", err)
		}
		return data, ctx.Err() // Ctrl-C also ends the program that writes to the pipe, so data may be incomplete
	}
}

// parseIDs returns the ID on each line that is not blank.
func parseIDs(data []byte) (ids []string, err error) {
	if len(data) > maxStdinBytes {
		return nil, usageErrorf("standard input must have at most %d MiB; split it", maxStdinBytes>>20)
	}
	text, err := decodeStdin(data)
	if err != nil {
		return nil, err
	}
	number := 0
	for line := range strings.Lines(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text)) {
		number++
		line = trimBlank(line)
		if line == "" {
			continue
		}
		if !utf8.ValidString(line) || strings.Contains(line, "\x00") {
			return nil, usageErrorf("line %d of standard input is not text in UTF-8, or in UTF-16 with a byte order mark", number)
		}
		id, ok := parseIDLine(line)
		switch {
		case !ok:
			return nil, usageErrorf("line %d of standard input starts with a quote, but is not one quoted ID; use -ids to list only IDs", number)
		case len(ids) == maxStdinIDs:
			return nil, usageErrorf("standard input must have at most %d IDs; split it", maxStdinIDs)
		}
		ids = append(ids, id)
	}
	return ids, nil
}

func decodeStdin(data []byte) (string, error) {
	text, err := textinput.Decode(data)
	if err != nil {
		return "", usageErrorf("cannot read standard input at %s; save it as UTF-8, or as UTF-16 with a byte order mark", err)
	}
	return text, nil
}

var (
	singleQuotedPattern = regexp.MustCompile(`^'(?:[^']|'\\'')*'$`)
	printfPattern       = regexp.MustCompile(`^"\$\(printf '[^']*'\)"$`)
)

// parseIDLine reverses shellword.Quote, and also unquotes a JSON string. A line without quotes is the ID itself.
func parseIDLine(line string) (id string, ok bool) {
	switch {
	case printfPattern.MatchString(line):
		id, ok = unescapeSingleQuoted(line[len(`"$(printf '`) : len(line)-len(`)"`)])
		return shellword.Restore(id), ok
	case strings.HasPrefix(line, `"`):
		err := json.Unmarshal([]byte(line), &id)
		return id, err == nil && id != ""
	case singleQuotedPattern.MatchString(line):
		return strings.ReplaceAll(line[1:len(line)-1], `'\''`, "'"), len(line) > 2
	}
	return line, !strings.HasPrefix(line, "'")
}

// unescapeSingleQuoted decodes the backslash escapes in the text after an opening quote.
func unescapeSingleQuoted(rest string) (id string, ok bool) {
	var text []byte
	for rest != "'" {
		r, multibyte, tail, err := strconv.UnquoteChar(rest, '\'')
		if err != nil {
			return "", false
		}
		rest = tail
		if multibyte {
			text = utf8.AppendRune(text, r)
		} else {
			text = append(text, byte(r))
		}
	}
	return string(text), len(text) > 0
}
