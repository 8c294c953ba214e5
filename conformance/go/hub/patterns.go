package hub

import (
	"regexp"
	"slices"
	"strings"
)

// token matches one element of a pattern: a set in brackets, or else a single character.
var token = regexp.MustCompile(`(?s)\[(?:!.|[^!])[^\]]*\]|.`)

// patterns match as Python's fnmatch does. Unlike in path.Match, a wildcard also matches a slash.
type patterns []*regexp.Regexp

func compile(globs []string) patterns {
	var compiled patterns
	for _, glob := range globs {
		if strings.HasSuffix(glob, "/") {
			glob += "*"
		}
		compiled = append(compiled, regexp.MustCompile("(?s)^"+token.ReplaceAllStringFunc(glob, translate)+"$"))
	}
	return compiled
}

func (p patterns) match(path string) bool {
	return slices.ContainsFunc(p, func(each *regexp.Regexp) bool { return each.MatchString(path) })
}

// translate returns the regular expression for one token.
func translate(token string) string {
	switch {
	case token == "*":
		return ".*"
	case token == "?":
		return "."
	case token == "[" || token[0] != '[':
		return regexp.QuoteMeta(token)
	}
	members, negated := strings.CutPrefix(token[1:len(token)-1], "!")
	set, reversed := "["+regexp.QuoteMeta(members)+"]", `[^\s\S]`
	if negated {
		set, reversed = "[^"+set[1:], "."
	}
	if _, err := regexp.Compile(set); err != nil {
		return reversed // A range such as z-a has no members.
	}
	return set
}
